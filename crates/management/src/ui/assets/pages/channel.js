// The page of a channel.

import { h } from '../core/view.js';
import { get, path } from '../core/api.js';
import { historyOf } from '../core/samples.js';
import { count } from '../core/format.js';
import { card, definitionList, heading, loading, rangePicker } from '../parts/elements.js';
import { channelState, linkAddress, mode } from '../parts/channel_table.js';
import { messageRates } from '../parts/charts.js';
import { channelName, connectionLink } from '../parts/client.js';
import { consumerTable } from '../parts/consumers.js';

export function open(page) {
    const { name } = page;
    let channel = null;

    async function load(signal) {
        channel = await get(path('channels', name), historyOf('msg_rates'), { signal });
    }

    const view = () => [
        heading((channel && channelName(channel)) ?? name, {
            crumbs: [['Channels', ['channels']], channel && [`Virtual host ${channel.vhost}`]].filter(Boolean),
            beside: channel && mode(channel),
            actions: channel && rangePicker(page),
        }),
        channel === null
            ? loading(page)
            : h(
                  'div',
                  { class: 'stack' },
                  h(
                      'div',
                      { class: 'columns' },
                      h('div', { class: 'card' }, messageRates(channel.message_stats ?? {}, `channel.${name}`)),
                      card('Details', {}, h('div', { class: 'body' }, details(channel))),
                  ),
                  card('Consumers', {}, consumerTable(channel.consumer_details ?? [], { isOfQueue: false })),
              ),
    ];

    return { title: name, load, view };
}

const details = (channel) =>
    definitionList([
        ['State', channelState(channel)],
        channel.connection_details?.name && ['Connection', connectionLink(channel.connection_details)],
        ['User', channel.user],
        ['Node', channel.node],
        channel.link && ['Link', channel.link.name],
        channel.link && ['Address', linkAddress(channel.link)],
        !channel.link && ['Prefetch', channel.prefetch_count ? count(channel.prefetch_count) : 'no limit'],
        channel.global_prefetch_count > 0 && ['Global prefetch', count(channel.global_prefetch_count)],
        ['Unacknowledged', count(channel.messages_unacknowledged)],
        ['Unconfirmed', count(channel.messages_unconfirmed)],
        channel.acks_uncommitted > 0 && ['Uncommitted acks', count(channel.acks_uncommitted)],
        channel.messages_uncommitted > 0 && ['Uncommitted messages', count(channel.messages_uncommitted)],
    ]);
