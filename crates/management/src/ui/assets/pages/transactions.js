// The exchanges with transactional messages, those with transactions in doubt first.

import { h } from '../core/view.js';
import { link } from '../core/router.js';
import { count } from '../core/format.js';
import { tag } from '../parts/elements.js';
import { figure } from '../parts/table.js';
import { waitingExchanges } from '../parts/waiting_exchanges.js';

function inDoubt({ vhost, name, transactions }) {
    const number = transactions?.in_doubt;
    return number > 0
        ? h(
              'a',
              { class: 'tag bad', href: link(['exchanges', vhost, name], { tab: 'transactions', state: 'in_doubt' }) },
              `${count(number)} in doubt`,
          )
        : figure(number, count);
}

function checkQueue({ vhost, transactions }) {
    const name = transactions?.check_queue;
    if (!name) return '–';
    return transactions.check_queue_exists
        ? h('a', { href: link(['queues', vhost, name]) }, name)
        : [name, ' ', tag('missing', 'bad', 'The check queue does not exist, so transaction checks are lost')];
}

export const open = (page) =>
    waitingExchanges(page, {
        title: 'Transactions',
        help: 'An exchange with the argument x-transaction-check-queue holds each transactional message (half message) until it is committed or rolled back. If the application answers none of the broker’s transaction checks, the message is in doubt, and is kept until someone resolves it.',
        tab: 'transactions',
        accepts: (exchange) => exchange.transactional,
        weight: (exchange) => exchange.transactions?.in_doubt,
        columns: [
            { label: 'In doubt', sort: 'transactions.in_doubt', number: true, cell: inDoubt },
            {
                label: 'Pending',
                sort: 'transactions.pending',
                number: true,
                cell: (exchange) => figure(exchange.transactions?.pending, count),
            },
            { label: 'Check queue', rank: 'least', class: 'clip', cell: checkQueue },
        ],
    });
