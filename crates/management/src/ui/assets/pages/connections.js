// The list of connections.

import { path } from '../core/api.js';
import { settings } from '../core/settings.js';
import { bytesRate, count } from '../core/format.js';
import { button, heading, state, tag } from '../parts/elements.js';
import { connectionLink } from '../parts/client.js';
import { closeConnections } from '../parts/close.js';
import { findings } from '../parts/findings.js';
import { pagedList } from '../parts/list.js';
import { figure } from '../parts/table.js';

export function connectionState(connection) {
    const name = connection.state ?? 'starting';
    return state(name, name === 'running' ? 'good' : /block|flow/.test(name) ? 'warn' : '');
}

const product = ({ client_properties: client = {} }) =>
    [client.product, client.version].filter((text) => typeof text === 'string').join(' ');

const COLUMNS = [
    { label: 'Virtual host', sort: 'vhost', rank: 'least', cell: (connection) => connection.vhost },
    {
        label: 'Name',
        sort: 'user_provided_name',
        isHead: true,
        class: 'clip',
        cell: connectionLink,
    },
    { label: 'User', sort: 'user', rank: 'least', cell: (connection) => connection.user },
    { label: 'State', sort: 'state', cell: connectionState },
    { label: 'Protocol', sort: 'protocol', rank: 'least', cell: (connection) => connection.protocol },
    { label: 'TLS', sort: 'ssl', rank: 'least', cell: (connection) => (connection.ssl ? tag('TLS', 'good') : 'no') },
    { label: 'Client', rank: 'less', cell: product },
    { label: 'Channels', sort: 'channels', number: true, cell: (connection) => count(connection.channels ?? 0) },
    {
        label: 'From client',
        sort: 'recv_oct_details.rate',
        number: true,
        rank: 'less',
        cell: (connection) => figure(connection.recv_oct_details?.rate ?? 0, bytesRate),
    },
    {
        label: 'To client',
        sort: 'send_oct_details.rate',
        number: true,
        rank: 'less',
        cell: (connection) => figure(connection.send_oct_details?.rate ?? 0, bytesRate),
    },
    { label: 'Node', sort: 'node', rank: 'least', cell: (connection) => connection.node },
];

export function open(page) {
    const attention = findings(page, { type: 'client' });
    const list = pagedList({
        page,
        endpoint: () => (settings.vhost ? `${path('vhosts', settings.vhost)}/connections` : 'connections'),
        columns: COLUMNS,
        keyOf: (connection) => connection.name,
        caption: 'Connections',
        unit: ['connection', 'connections'],
        sort: 'user_provided_name',
        picking: {
            label: (connection) => connection.name,
            actions: (chosen, clear) => button('Close', () => close(chosen, clear), { kind: 'small danger' }),
        },
    });

    async function close(chosen, clear) {
        if (!(await closeConnections(chosen))) return;
        clear();
        page.reload();
    }

    function load(signal) {
        attention.refresh(signal, settings.vhost);
        return list.load(signal);
    }

    return { title: 'Connections', load, view: () => [heading('Connections'), attention.view(), list.view()] };
}
