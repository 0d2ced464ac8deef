// Data that all pages share: the overview of the broker, its virtual hosts and its table of queue settings.
// The shell loads it.

import { get } from './api.js';
import { settings } from './settings.js';

const VHOSTS_INTERVAL_MS = 30000;

export const shared = { overview: null, vhosts: [], queueSettings: [] };

let vhostsAt = 0;

export async function loadVhosts(signal) {
    if (Date.now() - vhostsAt < VHOSTS_INTERVAL_MS && shared.vhosts.length > 0) return;
    const vhosts = await get('vhosts', { columns: 'name' }, { signal });
    shared.vhosts = vhosts.map((vhost) => vhost.name).sort();
    vhostsAt = Date.now();
}

/** Reloads the list of virtual hosts with the next refresh. */
export function forgetVhosts() {
    vhostsAt = 0;
}

/** Loads the known queue arguments and policy keys once. They change only with the version of the broker. */
export async function loadQueueSettings(signal) {
    if (shared.queueSettings.length === 0) shared.queueSettings = await get('queue-settings', undefined, { signal });
}

/** Loads the parts of the overview that the header and the menu show on every page. */
export async function loadShared(signal) {
    shared.overview = await get(
        'overview',
        { columns: 'cluster_name,node,object_totals,product_name,product_version,rabbitmq_version,exchange_types' },
        { signal },
    );
}

/** Deletes all data, because another user may have other permissions. */
export function forgetAll() {
    shared.overview = null;
    shared.vhosts = [];
    forgetVhosts();
}

/** Returns the virtual host for pages and forms that need exactly one. */
export const defaultVhost = () => settings.vhost || (shared.vhosts.includes('/') ? '/' : shared.vhosts[0]);
