// Tests a delay of 30 minutes without waiting for it.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import amqp from 'amqplib';
import { start } from 'warren-broker';

test('an unpaid order is cancelled', { timeout: 30_000 }, async (t) => {
    const broker = await start();
    const connection = await amqp.connect(broker.amqpUrl);
    t.after(() => connection.close().finally(broker.stop));
    const channel = await connection.createConfirmChannel();
    const delay = { messageTtl: 30 * 60_000, deadLetterExchange: '', deadLetterRoutingKey: 'cancelled' };
    await channel.assertQueue('unpaid', delay);
    await channel.assertQueue('cancelled');

    channel.sendToQueue('unpaid', Buffer.from('order 7'));
    await channel.waitForConfirms();
    await broker.advance(30 * 60_000);

    const message = await channel.get('cancelled', { noAck: true });
    assert.equal(message.content.toString(), 'order 7');
});
