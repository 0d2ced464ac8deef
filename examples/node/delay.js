// Sends three messages with different delays, the longest first, and prints them as they arrive.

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

// This exchange keeps each message for the time in its header x-delay, then routes it like a fanout exchange.
await channel.assertExchange("kettle", "x-delayed-message", { arguments: { "x-delayed-type": "fanout" } });
await channel.assertQueue("tea");
await channel.bindQueue("tea", "kettle", "");

const start = performance.now();
for (const [tea, delayMs] of [["black", 3000], ["green", 1000], ["white", 2000]]) {
  channel.publish("kettle", "", Buffer.from(tea), { persistent: true, mandatory: true, headers: { "x-delay": delayMs } });
}
await channel.waitForConfirms(); // throws if the broker has refused a message

let received = 0;
await new Promise((done, fail) => {
  channel.consume("tea", (message) => {
    if (message === null) return fail(new Error("the broker has cancelled the consumer"));
    console.log(`${((performance.now() - start) / 1000).toFixed(1)} s: ${message.content}`);
    channel.ack(message);
    if (++received === 3) done();
  });
});

await channel.close();
await connection.close();
