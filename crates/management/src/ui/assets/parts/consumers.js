// Tables of consumers.

import { h } from '../core/view.js';
import { link } from '../core/router.js';
import { count, duration } from '../core/format.js';
import { channelLink } from './client.js';
import { state, tag } from './elements.js';
import { countColumn, table } from './table.js';

export const CHANNEL_COLUMN = {
    label: 'Channel',
    sort: 'channel_details.user_provided_name',
    class: 'clip',
    cell: ({ channel_details: channel }) => (channel?.name ? channelLink(channel) : '–'),
};
export const QUEUE_COLUMN = {
    label: 'Queue',
    sort: 'queue.name',
    class: 'clip narrow',
    cell: ({ queue }) => (queue ? h('a', { href: link(['queues', queue.vhost, queue.name]) }, queue.name) : '–'),
};

export const CONSUMER_COLUMNS = [
    { label: 'Consumer tag', sort: 'consumer_tag', class: 'clip narrow', cell: (consumer) => consumer.consumer_tag },
    {
        label: 'Ack required',
        sort: 'ack_required',
        rank: 'least',
        cell: (consumer) =>
            consumer.ack_required ? 'yes' : tag('no', 'warn', 'Messages are acknowledged automatically as soon as they are sent'),
    },
    {
        label: 'Prefetch',
        sort: 'prefetch_count',
        rank: 'least',
        number: true,
        cell: (consumer) => (consumer.prefetch_count ? count(consumer.prefetch_count) : 'no limit'),
    },
    {
        label: 'Partition',
        sort: 'partition_index',
        number: true,
        when: (consumer) => consumer.partition_index !== undefined,
        cell: (consumer) => consumer.partition_index ?? '–',
    },
    countColumn('Unacked', 'messages_unacknowledged'),
    {
        label: 'Oldest unacked',
        help: 'The age of the oldest unacknowledged delivery',
        sort: 'oldest_unacknowledged_age_ms',
        number: true,
        cell: (consumer) => duration(consumer.oldest_unacknowledged_age_ms),
    },
    {
        label: 'State',
        sort: 'active',
        cell: (consumer) => [
            consumer.active === false ? state(consumer.activity_status ?? 'waiting', 'warn') : state('active', 'good'),
            ' ',
            consumer.exclusive && tag('exclusive'),
        ],
    },
];

export const consumerKey = (consumer) => `${consumer.channel_details?.name} ${consumer.consumer_tag}`;

/** `isOfQueue` shows the channel of each consumer; otherwise its queue is shown. */
export function consumerTable(consumers, { isOfQueue }) {
    return table({
        caption: 'Consumers',
        isStacked: true,
        rows: consumers,
        keyOf: consumerKey,
        columns: [{ ...(isOfQueue ? CHANNEL_COLUMN : QUEUE_COLUMN), isHead: true }, ...CONSUMER_COLUMNS],
        empty: 'No consumers',
    });
}
