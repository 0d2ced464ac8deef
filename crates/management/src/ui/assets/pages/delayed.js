// The exchanges that delay messages.

import { date } from '../core/format.js';
import { countColumn } from '../parts/table.js';
import { waitingExchanges } from '../parts/waiting_exchanges.js';

export const open = (page) =>
    waitingExchanges(page, {
        title: 'Delayed',
        help: 'Messages wait in exchanges of the type x-delayed-message. Open one to search, release, reschedule, move or delete them.',
        tab: 'delayed',
        accepts: (exchange) => exchange.type === 'x-delayed-message',
        weight: (exchange) => exchange.messages_delayed,
        columns: [
            countColumn('Messages', 'messages_delayed'),
            { label: 'Next delivery', sort: 'next_deliver_at_ms', cell: (exchange) => date(exchange.next_deliver_at_ms) },
        ],
    });
