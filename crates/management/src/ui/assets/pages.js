// All pages with their addresses, menu entries and required tags.

/**
 * A page is either in the part `menu` of the menu, where `label` replaces its title, or `under` such a page. There, a page
 * with a title is a tab, and one without shows a single object. Each module exports `open(page)`, which returns
 * `{ title, load(signal), view() }`.
 */
export const PAGES = [
    { at: [], name: 'overview', title: 'Overview', menu: 'Broker', load: () => import('./pages/overview.js') },
    { at: ['queues'], name: 'queues', title: 'Queues', menu: 'Broker', load: () => import('./pages/queues.js') },
    { at: ['queues', ':vhost', ':name'], under: 'queues', load: () => import('./pages/queue.js') },
    { at: ['exchanges'], name: 'exchanges', title: 'Exchanges', menu: 'Broker', load: () => import('./pages/exchanges.js') },
    { at: ['exchanges', ':vhost', ':name'], under: 'exchanges', load: () => import('./pages/exchange.js') },
    {
        at: ['connections'],
        name: 'connections',
        title: 'Connections',
        menu: 'Broker',
        load: () => import('./pages/connections.js'),
    },
    { at: ['connections', ':name'], under: 'connections', load: () => import('./pages/connection.js') },
    { at: ['channels'], name: 'channels', title: 'Channels', under: 'connections', load: () => import('./pages/channels.js') },
    { at: ['channels', ':name'], under: 'connections', load: () => import('./pages/channel.js') },
    {
        at: ['consumers'],
        name: 'consumers',
        title: 'Consumers',
        under: 'connections',
        load: () => import('./pages/consumers.js'),
    },
    {
        at: ['failures'],
        name: 'failures',
        title: 'Client failures',
        under: 'connections',
        load: () => import('./pages/failures.js'),
    },
    { at: ['delayed'], name: 'delayed', title: 'Delayed', under: 'queues', load: () => import('./pages/delayed.js') },
    {
        at: ['transactions'],
        name: 'transactions',
        title: 'Transactions',
        under: 'queues',
        load: () => import('./pages/transactions.js'),
    },
    {
        at: ['undeliverable'],
        name: 'undeliverable',
        title: 'Undeliverable',
        under: 'queues',
        load: () => import('./pages/undeliverable.js'),
    },
    { at: ['map'], name: 'map', title: 'Map', menu: 'Broker', load: () => import('./pages/map.js') },
    { at: ['find'], name: 'find', title: 'Find a message', menu: 'Broker', load: () => import('./pages/find.js') },
    { at: ['jobs'], name: 'jobs', title: 'Jobs', under: 'queues', load: () => import('./pages/jobs.js') },
    {
        at: ['cluster'],
        name: 'cluster',
        title: 'Cluster',
        menu: 'Broker',
        needs: 'monitoring',
        load: () => import('./pages/cluster.js'),
    },
    { at: ['cluster', ':name'], under: 'cluster', needs: 'monitoring', load: () => import('./pages/node.js') },
    { at: ['policies'], name: 'policies', title: 'Policies', menu: 'Administration', load: () => import('./pages/policies.js') },
    {
        at: ['shovels'],
        name: 'shovels',
        title: 'Shovels',
        label: 'Shovels, federation',
        menu: 'Administration',
        load: () => import('./pages/shovels.js'),
    },
    {
        at: ['federation'],
        name: 'federation',
        title: 'Federation',
        under: 'shovels',
        load: () => import('./pages/federation.js'),
    },
    { at: ['vhosts'], name: 'vhosts', title: 'Virtual hosts', menu: 'Administration', load: () => import('./pages/vhosts.js') },
    { at: ['vhosts', ':name'], under: 'vhosts', load: () => import('./pages/vhost.js') },
    {
        at: ['users'],
        name: 'users',
        title: 'Users',
        menu: 'Administration',
        needs: 'administrator',
        load: () => import('./pages/users.js'),
    },
    { at: ['users', ':name'], under: 'users', needs: 'administrator', load: () => import('./pages/user.js') },
    {
        at: ['definitions'],
        name: 'definitions',
        title: 'Definitions',
        under: 'admin',
        needs: 'administrator',
        load: () => import('./pages/definitions.js'),
    },
    {
        at: ['logs'],
        name: 'logs',
        title: 'Logs',
        under: 'admin',
        needs: 'administrator',
        load: () => import('./pages/logs.js'),
    },
    {
        at: ['admin'],
        name: 'admin',
        title: 'Settings',
        menu: 'Administration',
        needs: 'monitoring',
        load: () => import('./pages/admin.js'),
    },
];

/** Returns the page for the segments of an address, and the parameters in them. */
export function pageAt(segments) {
    for (const page of PAGES) {
        if (page.at.length !== segments.length) continue;
        const parameters = {};
        const fits = page.at.every((part, at) => {
            if (!part.startsWith(':')) return part === segments[at];
            parameters[part.slice(1)] = segments[at];
            return true;
        });
        if (fits) return { page, parameters };
    }
    return null;
}
