// Sends three messages with different delays, the longest first, and prints them as they arrive.

import amqp from "amqplib";

const connection = await amqp.connect(process.env.AMQP_URL ?? "amqp://127.0.0.1:5672");
const channel = await connection.createConfirmChannel();

// This exchange keeps each message for the time in its header x-delay, then routes it like a fanout exchange.
await channel.assertExchange("kettle", "x-delayed-message", { arguments: { "x-delayed-type": "fanout" } });
await channel.assertQueue("tea");
await channel.bindQueue("tea", "kettle", "");

const start = performance.now();
for (const [tea, delayMs] of [["black", 3000], ["green", 1000], ["white", 2000]]) {
  channel.publish("kettle", "", Buffer.from(tea), { persistent: true, headers: { "x-delay": delayMs } });
}
await channel.waitForConfirms();

let received = 0;
await new Promise((done) => {
  channel.consume("tea", (message) => {
    console.log(`${((performance.now() - start) / 1000).toFixed(1)} s: ${message.content}`);
    channel.ack(message);
    if (++received === 3) done();
  });
});

await channel.close();
await connection.close();
