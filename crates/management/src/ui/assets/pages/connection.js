// The page of a connection.

import { h } from '../core/view.js';
import { get, path } from '../core/api.js';
import { go } from '../core/router.js';
import { historyOf } from '../core/samples.js';
import { bytes, count, date, value } from '../core/format.js';
import { button, card, definitionList, heading, loading, rangePicker, tag } from '../parts/elements.js';
import { channelTable } from '../parts/channel_table.js';
import { traffic } from '../parts/charts.js';
import { clientName } from '../parts/client.js';
import { closeConnections } from '../parts/close.js';
import { connectionState } from './connections.js';

export function open(page) {
    const { name } = page;
    let connection = null;
    let channels = [];

    async function load(signal) {
        [connection, channels] = await Promise.all([
            get(path('connections', name), historyOf('data_rates'), { signal }),
            get(`${path('connections', name)}/channels`, undefined, { signal }),
        ]);
    }

    async function close() {
        if (await closeConnections([connection])) go(['connections']);
    }

    const view = () => [
        heading((connection && clientName(connection)) ?? name, {
            crumbs: [['Connections', ['connections']], connection && [`Virtual host ${connection.vhost}`]].filter(Boolean),
            beside: connection && connectionState(connection),
            actions: connection && [rangePicker(page), button('Close', close, { kind: 'danger' })],
        }),
        connection === null
            ? loading(page)
            : h(
                  'div',
                  { class: 'stack' },
                  h(
                      'div',
                      { class: 'columns' },
                      h('div', { class: 'card' }, traffic(connection, `connection.${connection.name}`)),
                      card('Details', {}, h('div', { class: 'body' }, details(connection))),
                  ),
                  channelCard(channels, /AMQP 1-0/.test(connection.protocol)),
                  card('Client properties', {}, h('div', { class: 'body' }, clientProperties(connection))),
              ),
    ];

    return { title: name, load, view };
}

const channelCard = (channels, areLinks) =>
    card(`${areLinks ? 'Links' : 'Channels'} (${count(channels.length)})`, { id: 'channels' }, channelTable(channels, areLinks));

const details = (connection) =>
    definitionList([
        ['Address', connection.name],
        ['User', connection.user],
        ['Node', connection.node],
        ['Protocol', connection.protocol],
        ['Connected at', date(connection.connected_at)],
        [
            'TLS',
            connection.ssl
                ? tag([connection.ssl_protocol, connection.ssl_cipher].filter(Boolean).join(' ') || 'yes', 'good')
                : 'no',
        ],
        connection.peer_cert_subject && ['Certificate', connection.peer_cert_subject],
        ['Authentication', connection.auth_mechanism],
        ['Heartbeat', connection.timeout ? `${connection.timeout} s` : 'none'],
        ['Maximum frame size', bytes(connection.frame_max)],
        ['Channel limit', connection.channel_max ? count(connection.channel_max) : 'no limit'],
        ['Received', bytes(connection.recv_oct)],
        ['Sent', bytes(connection.send_oct)],
    ]);

const clientProperties = ({ client_properties: client = {} }) =>
    definitionList(Object.entries(client).map(([name, argument]) => [name, value(argument)]));
