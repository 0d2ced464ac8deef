// The columns that lists of queues share, and the busiest and the fullest queues for the overview.

import { h } from '../core/view.js';
import { get } from '../core/api.js';
import { inBackground } from '../core/refresh.js';
import { link } from '../core/router.js';
import { known, rate } from '../core/format.js';
import { card } from './elements.js';
import { isStream } from './stream.js';
import { figure, table } from './table.js';
import { waitingHint } from './waiting_for.js';

const SHOWN = 5;

const rateOf = (queue, field) => queue.message_stats?.[`${field}_details`]?.rate ?? 0;
const keyOf = (queue) => JSON.stringify([queue.vhost, queue.name]);

export const number = (label, field, rank) => ({
    label,
    sort: field,
    number: true,
    rank,
    cell: (queue) => figure(queue[field], known),
});

export const perSecond = (label, field, rank) => ({
    ...number(label, `message_stats.${field}_details.rate`, rank),
    cell: (queue) => figure(rateOf(queue, field), rate),
});

export const READY_COLUMN = {
    ...number('Ready', 'backlog'),
    cell(queue) {
        const title = isStream(queue)
            ? 'Not a backlog: a stream keeps its messages after they have been read'
            : 'Not a backlog: the messages in a delay queue are waiting until they are due';
        return isStream(queue) || queue.delay_queue ? h('span', { class: 'zero', title }, '–') : figure(queue.backlog, known);
    },
};

export const nameLine = (queue, attention, hint = waitingHint(queue)) =>
    h(
        'div',
        { class: 'name-line' },
        h('a', { href: link(['queues', queue.vhost, queue.name]) }, queue.name),
        attention.mark(queue),
        hint,
    );

export function topQueues(page, attention) {
    const rates = [perSecond('Incoming', 'publish'), perSecond('Deliver', 'deliver_get')];
    let queues = null;
    const { refresh } = inBackground(page, async (signal) => {
        const first = ({ sort }) => get('queues', { page: 1, page_size: SHOWN, sort, sort_reverse: true }, { signal });
        const found = (await Promise.all([...rates, READY_COLUMN].map(first))).flatMap(({ items }) => items);
        queues = [...new Map(found.map((queue) => [keyOf(queue), queue])).values()];
    });

    function list(caption, sizeOf, columns, empty) {
        const cell = (queue) => nameLine(queue, attention, queue.vhost !== '/' && h('span', { class: 'hint' }, queue.vhost));
        const rows = queues.filter(sizeOf).sort((one, other) => sizeOf(other) - sizeOf(one));
        const name = { label: 'Queue', isHead: true, class: 'clip', cell };
        return card(
            caption,
            { actions: h('a', { href: link(['queues'], { sort: columns[0].sort, desc: '1' }) }, 'All queues') },
            table({ caption, rows: rows.slice(0, SHOWN), keyOf, columns: [name, ...columns], empty }),
        );
    }

    const view = () =>
        queues &&
        h(
            'div',
            { class: 'columns', key: 'queues' },
            list('Busiest queues', (it) => Math.max(rateOf(it, 'publish'), rateOf(it, 'deliver_get')), rates, 'No traffic'),
            list(
                'Longest queues',
                (it) => it.backlog,
                [READY_COLUMN, number('Consumers', 'consumers')],
                'No messages are waiting',
            ),
        );

    return { refresh, view };
}
