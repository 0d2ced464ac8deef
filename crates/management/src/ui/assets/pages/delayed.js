// The queues and exchanges that delay messages.

import { get, path } from '../core/api.js';
import { date } from '../core/format.js';
import { settings } from '../core/settings.js';
import { countColumn } from '../parts/table.js';
import { waitingExchanges } from '../parts/waiting_exchanges.js';

async function loadQueues(signal) {
    const columns = 'vhost,name,messages,delay_queue,next_due_at_ms';
    const all = await get(settings.vhost ? path('queues', settings.vhost) : 'queues', { columns }, { signal });
    return all
        .filter((queue) => queue.delay_queue)
        .map((queue) => ({ ...queue, messages_delayed: queue.messages, next_deliver_at_ms: queue.next_due_at_ms }));
}

export const open = (page) =>
    waitingExchanges(page, {
        title: 'Delayed',
        help: 'Delayed messages wait in x-delayed-message exchanges or in delay queues (queues with a TTL, a dead-letter exchange and no consumers). Open a queue or exchange to search, move or delete its messages.',
        tab: 'delayed',
        accepts: (exchange) => exchange.type === 'x-delayed-message',
        loadQueues,
        weight: (row) => row.messages_delayed,
        columns: [
            countColumn('Messages', 'messages_delayed'),
            { label: 'Next delivery', sort: 'next_deliver_at_ms', cell: (row) => date(row.next_deliver_at_ms) },
            { label: 'Kind', sort: 'isQueue', rank: 'less', cell: (row) => (row.isQueue ? 'queue' : 'exchange') },
        ],
    });
