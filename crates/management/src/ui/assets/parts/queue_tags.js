// The special properties and the state of a queue, in a few words each.

import { h } from '../core/view.js';
import { bytes, count, duration, plural } from '../core/format.js';
import { state, tag } from './elements.js';

/** The text for each argument, from its value. An argument that switches its feature off has none. */
const TAGS = {
    'x-message-ttl': (ms) => `message TTL ${duration(ms)}`,
    'x-expires': (ms) => `expires if unused for ${duration(ms)}`,
    'x-max-length': (max) => `max ${plural(max, 'message')}`,
    'x-max-length-bytes': (max) => `max ${bytes(max)}`,
    'x-max-age': (age) => `max age ${age}`,
    'x-max-priority': (max) => `max priority ${count(max)}`,
    'x-delivery-limit': (limit) => (limit < 0 ? 'no delivery limit' : `delivery limit ${count(limit)}`),
    'x-delayed-retry-type': (type) => type !== 'disabled' && 'retry delay',
    'x-dead-letter-exchange': () => 'dead-lettering',
    'x-single-active-consumer': (isOn) => isOn && 'single active consumer',
    'x-message-deduplication': (isOn) => isOn && 'deduplication',
    'x-message-group-header': () => 'message groups',
    'x-message-group-property': () => 'message groups',
    'x-tenant-header': () => 'fair to tenants',
    'x-tenant-property': () => 'fair to tenants',
    'x-delivery-rate': () => 'rate limit',
    'x-tenant-delivery-rate': () => 'rate limit per tenant',
    'x-max-unacked': (max) => `max ${count(max)} unacked`,
    'x-producer-sequences': () => 'producer sequences',
};

export function queueTags(queue) {
    const type = queue.type ?? queue.arguments?.['x-queue-type'] ?? 'classic';
    return h(
        'span',
        { class: 'tags' },
        type !== 'classic' && tag(type, 'accent'),
        type === 'classic' && queue.members && tag('mirrored', 'accent'),
        queue.durable === false && tag('transient', 'warn', 'Does not survive a restart'),
        queue.auto_delete && tag('auto-delete', '', 'Deleted with its last consumer'),
        queue.exclusive && tag('exclusive', '', 'Exclusive to one connection'),
        Object.entries(TAGS).map(([name, textOf]) => {
            const given = queue.arguments?.[name];
            const text = given !== undefined && textOf(given);
            return text ? tag(text, '', `${name}: ${JSON.stringify(given)}`) : null;
        }),
        queue.policy && tag(`policy ${queue.policy}`, 'accent'),
        queue.operator_policy && tag(`operator policy ${queue.operator_policy}`, 'warn'),
    );
}

/** The nodes with a replica, the leader first. A word marks the leader, and each replica that is not current. */
export function replicaTags({ leader, members, online, in_sync: inSync }) {
    const replicaTag = (node) => {
        if (node === leader) return tag(`${node} (leader)`, 'good');
        if (inSync.includes(node)) return tag(node, 'good', 'In sync');
        return online.includes(node) ? tag(`${node} (behind)`, 'warn') : tag(`${node} (down)`, 'bad');
    };
    return (
        members &&
        h('span', { class: 'tags' }, [...members].sort((one, other) => (other === leader) - (one === leader)).map(replicaTag))
    );
}

/** Returns whether messages of the queue can be in a retry delay. Some may remain after the policy for it is removed. */
export const hasRetries = (queue) =>
    queue.messages_delayed > 0 ||
    (queue.arguments?.['x-delayed-retry-type'] ?? queue.effective_policy_definition?.['delayed-retry-type'] ?? 'disabled') !==
        'disabled';

const BAD = new Set(['down', 'crashed', 'stopped', 'minority']);

export function queueState(queue) {
    if (queue.idle_since && queue.state === 'running' && !queue.message_stats?.publish_details?.rate) return state('idle', '');
    const name = queue.state ?? 'unknown';
    return state(name, name === 'running' ? 'good' : BAD.has(name) ? 'bad' : 'warn');
}
