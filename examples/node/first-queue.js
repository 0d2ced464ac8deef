// Sends three messages to the queue "hello" and receives them.

import amqp from "amqplib";

// amqplib's promises have no timeouts, so this limits the whole program. A service enables heartbeats instead.
setTimeout(() => {
  throw new Error("not finished after 30 seconds");
}, 30_000).unref();

const connection = await amqp.connect(process.env.AMQP_URL ?? "amqp://127.0.0.1:5672");
const channel = await connection.createConfirmChannel();
// A mandatory message that no queue takes is returned, and then confirmed all the same.
channel.on("return", (message) => {
  throw new Error(`no queue has taken ${message.content}`);
});

// Creates the queue unless it exists. Durable: it is still there after a restart of the broker.
await channel.assertQueue("hello", { durable: true });

for (const number of [1, 2, 3]) {
  channel.sendToQueue("hello", Buffer.from(`message ${number}`), { persistent: true, mandatory: true });
  await channel.waitForConfirms(); // the broker has stored the message; throws if it has refused it
  console.log(`sent message ${number}`);
}

await channel.prefetch(10); // at most 10 unacknowledged messages at a time
let received = 0;
await new Promise((done, fail) => {
  channel.consume("hello", (message) => {
    if (message === null) return fail(new Error("the broker has cancelled the consumer"));
    console.log(`received ${message.content}`);
    channel.ack(message); // done: the broker deletes the message
    if (++received === 3) done();
  });
});

await channel.close(); // first, or amqplib can close the connection before it has sent the acknowledgements
await connection.close();
