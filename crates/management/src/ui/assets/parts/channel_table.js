// The table of channels, for the list of all channels and for a connection.

import { h } from '../core/view.js';
import { count, rate } from '../core/format.js';
import { link } from '../core/router.js';
import { channelLink } from './client.js';
import { state, tag } from './elements.js';
import { figure, table } from './table.js';

export function channelState(channel) {
    const name = channel.idle_since && channel.state === 'running' ? 'idle' : (channel.state ?? 'running');
    return state(name, name === 'running' ? 'good' : /block|flow/.test(name) ? 'warn' : '');
}

export const linkAddress = ({ address }) => address || 'set per message';

export const mode = (channel) =>
    h(
        'span',
        { class: 'tags' },
        channel.link && tag(channel.link.role, 'accent', `AMQP 1.0 link, address: ${linkAddress(channel.link)}`),
        channel.confirm && tag('confirms', 'accent', 'Publisher confirms enabled'),
        channel.transactional && tag('transactional', 'accent'),
    );

const number = (label, field, rank) => ({
    label,
    sort: field,
    number: true,
    rank,
    cell: (channel) => figure(channel[field] ?? 0, count),
});
const perSecond = (label, field, rank) => ({
    label,
    sort: `message_stats.${field}_details.rate`,
    number: true,
    rank,
    cell: (channel) => figure(channel.message_stats?.[`${field}_details`]?.rate ?? 0, rate),
});

export const CHANNEL_COLUMNS = [
    {
        label: 'Channel',
        sort: 'connection_details.user_provided_name',
        isHead: true,
        class: 'clip',
        cell: channelLink,
    },
    { label: 'User', sort: 'user', rank: 'least', cell: (channel) => channel.user },
    { label: 'Mode', rank: 'less', cell: mode },
    { label: 'State', sort: 'state', cell: channelState },
    number('Consumers', 'consumer_count', 'least'),
    number('Unacked', 'messages_unacknowledged'),
    number('Unconfirmed', 'messages_unconfirmed', 'less'),
    number('Prefetch', 'prefetch_count', 'least'),
    perSecond('Publish', 'publish', 'less'),
    perSecond('Deliver / get', 'deliver_get', 'less'),
    perSecond('Ack', 'ack', 'less'),
];

/** In AMQP 1.0, each link has a channel. */
const LINK_COLUMNS = [
    {
        label: 'Link',
        isHead: true,
        class: 'clip',
        cell: (channel) => h('a', { href: link(['channels', channel.name]) }, channel.link?.name ?? channel.name),
    },
    { label: 'Address', class: 'clip', cell: (channel) => channel.link && linkAddress(channel.link) },
    ...CHANNEL_COLUMNS.filter((column) => !['Channel', 'User', 'Consumers', 'Prefetch'].includes(column.label)),
];

export const channelTable = (channels, areLinks) =>
    table({
        caption: areLinks ? 'Links' : 'Channels',
        columns: areLinks ? LINK_COLUMNS : CHANNEL_COLUMNS,
        rows: channels,
        keyOf: (channel) => channel.name,
        empty: areLinks ? 'No links' : 'No channels',
    });
