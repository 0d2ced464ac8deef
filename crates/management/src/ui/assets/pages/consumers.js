// The list of consumers. The broker cannot filter it, because consumers have no name.

import { get, path } from '../core/api.js';
import { settings } from '../core/settings.js';
import { clientName } from '../parts/client.js';
import { CHANNEL_COLUMN, CONSUMER_COLUMNS, QUEUE_COLUMN, consumerKey } from '../parts/consumers.js';
import { heading } from '../parts/elements.js';
import { wholeList } from '../parts/whole_list.js';

const COLUMNS = [
    { ...QUEUE_COLUMN, isHead: true },
    {
        label: 'Virtual host',
        sort: 'queue.vhost',
        rank: 'less',
        class: 'clip narrow',
        when: ({ queue }) => queue.vhost !== '/',
        cell: (consumer) => consumer.queue.vhost,
    },
    CHANNEL_COLUMN,
    { label: 'User', sort: 'channel_details.user', rank: 'less', cell: (consumer) => consumer.channel_details.user },
    ...CONSUMER_COLUMNS,
];

const nameOf = (consumer) =>
    [consumer.queue.name, clientName(consumer.channel_details), consumer.channel_details.user, consumerKey(consumer)].join(' ');

export function open(page) {
    const list = wholeList({
        page,
        caption: 'Consumers',
        unit: ['consumer', 'consumers'],
        columns: COLUMNS,
        keyOf: consumerKey,
        nameOf,
        isStacked: true,
        sort: 'queue.name',
    });
    let consumers = null;
    return {
        title: 'Consumers',
        async load(signal) {
            consumers = await get(settings.vhost ? path('consumers', settings.vhost) : 'consumers', undefined, { signal });
        },
        view: () => [heading('Consumers'), list.view(consumers)],
    };
}
