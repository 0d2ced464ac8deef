// The list of queues. The broker filters, sorts and pages it.

import { h } from '../core/view.js';
import { path } from '../core/api.js';
import { go, link } from '../core/router.js';
import { settings } from '../core/settings.js';
import { count, rate } from '../core/format.js';
import { button, heading } from '../parts/elements.js';
import { pagedList } from '../parts/list.js';
import { isStream } from '../parts/stream.js';
import { figure } from '../parts/table.js';
import { declareQueue, deleteQueues, purgeQueues } from '../parts/queue_forms.js';
import { hasRetries, queueState, queueTags } from '../parts/queue_tags.js';
import { waitingHint } from '../parts/waiting_for.js';

const number = (label, field, rank) => ({
    label,
    sort: field,
    number: true,
    rank,
    cell: (queue) => figure(queue[field] ?? 0, count),
});
const perSecond = (label, field, rank) => ({
    label,
    sort: `message_stats.${field}_details.rate`,
    number: true,
    rank,
    cell: (queue) => figure(queue.message_stats?.[`${field}_details`]?.rate ?? 0, rate),
});

const COLUMNS = [
    {
        label: 'Virtual host',
        sort: 'vhost',
        rank: 'least',
        class: 'clip narrow',
        when: (queue) => queue.vhost !== '/',
        cell: (queue) => queue.vhost,
    },
    {
        label: 'Name',
        sort: 'name',
        isHead: true,
        class: 'clip',
        // The tags share the cell of the name, because two narrow columns would break both names and tags.
        cell: (queue) => [
            h(
                'div',
                { class: 'name-line' },
                h('a', { href: link(['queues', queue.vhost, queue.name]) }, queue.name),
                waitingHint(queue),
            ),
            h('div', { class: 'less' }, queueTags(queue)),
        ],
    },
    { label: 'State', sort: 'state', rank: 'least', cell: queueState },
    number('Ready', 'messages_ready'),
    number('Unacked', 'messages_unacknowledged'),
    { ...number('Retry delay', 'messages_delayed', 'least'), when: hasRetries },
    number('Total', 'messages', 'least'),
    perSecond('Incoming', 'publish', 'less'),
    perSecond('Deliver / get', 'deliver_get', 'less'),
    perSecond('Ack', 'ack', 'less'),
    number('Consumers', 'consumers', 'least'),
];

export function open(page) {
    const list = pagedList({
        page,
        endpoint: () => (settings.vhost ? path('queues', settings.vhost) : 'queues'),
        columns: COLUMNS,
        keyOf: (queue) => JSON.stringify([queue.vhost, queue.name]),
        caption: 'Queues',
        unit: ['queue', 'queues'],
        sort: 'name',
        picking: {
            label: (queue) => queue.name,
            actions: (chosen, clear) => [
                button('Purge', () => act(purgeQueues, chosen, clear), {
                    kind: 'small danger',
                    disabled: chosen.some(isStream),
                    title: chosen.some(isStream) && 'Streams cannot be purged',
                }),
                button('Delete', () => act(deleteQueues, chosen, clear), { kind: 'small danger' }),
            ],
        },
    });

    async function act(action, chosen, clear) {
        if (!(await action(chosen))) return;
        clear();
        page.reload();
    }

    async function declare() {
        const declared = await declareQueue();
        if (declared) go(['queues', declared.vhost, declared.name]);
    }

    return {
        title: 'Queues',
        load: list.load,
        view: () => [heading('Queues', { actions: button('Declare a queue', declare, { kind: 'primary' }) }), list.view()],
    };
}
