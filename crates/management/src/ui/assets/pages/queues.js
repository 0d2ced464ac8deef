// The list of queues. The broker filters, sorts and pages it.

import { h } from '../core/view.js';
import { path } from '../core/api.js';
import { go } from '../core/router.js';
import { settings } from '../core/settings.js';
import { button, heading } from '../parts/elements.js';
import { findings } from '../parts/findings.js';
import { pagedList } from '../parts/list.js';
import { isStream } from '../parts/stream.js';
import { READY_COLUMN, nameLine, number, perSecond } from '../parts/queue_lists.js';
import { declareQueue, deleteQueues, purgeQueues } from '../parts/queue_forms.js';
import { hasRetries, queueState, queueTags, replicaTags } from '../parts/queue_tags.js';

const columns = (attention) => [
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
        cell: (queue) => [nameLine(queue, attention), h('div', { class: 'less' }, queueTags(queue))],
    },
    { label: 'State', sort: 'state', rank: 'least', cell: queueState },
    { label: 'Replicas', sort: 'leader', rank: 'least', when: (queue) => queue.members?.length > 1, cell: replicaTags },
    READY_COLUMN,
    number('Unacked', 'messages_unacknowledged'),
    { ...number('Retry delay', 'messages_delayed', 'least'), when: hasRetries },
    number('Total', 'messages', 'least'),
    perSecond('Incoming', 'publish', 'less'),
    perSecond('Deliver / get', 'deliver_get', 'less'),
    perSecond('Ack', 'ack', 'less'),
    number('Consumers', 'consumers', 'least'),
];

export function open(page) {
    const attention = findings(page, { type: 'queue' });
    const list = pagedList({
        page,
        endpoint: () => (settings.vhost ? path('queues', settings.vhost) : 'queues'),
        columns: columns(attention),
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
        load(signal) {
            attention.refresh(signal, settings.vhost);
            return list.load(signal);
        },
        view: () => [heading('Queues', { actions: button('Declare a queue', declare, { kind: 'primary' }) }), list.view()],
    };
}
