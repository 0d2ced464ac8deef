// The special properties and the state of a queue, in a few words each.

import { h } from '../core/view.js';
import { bytes, count, duration, plural } from '../core/format.js';
import { shared } from '../core/shared.js';
import { state, tag } from './elements.js';

/** The placeholders in the `tag` of a setting. */
const FORMATS = { text: String, count, bytes, duration, messages: (number) => plural(number, 'message') };

/** Returns the tag for a setting that is among the arguments. An argument that switches its feature off has none. */
function argumentTag(setting, given) {
    if (!setting.tag || given === undefined || given === false) return null;
    if (setting.argument === 'x-delayed-retry-type' && given === 'disabled') return null;
    const isUnlimited = setting.argument === 'x-delivery-limit' && given < 0;
    const text = isUnlimited ? 'no delivery limit' : setting.tag.replace(/\{(\w+)\}/, (_, format) => FORMATS[format](given));
    return tag(text, '', `${setting.argument}: ${JSON.stringify(given)}`);
}

export function queueTags(queue) {
    const type = queue.type ?? queue.arguments?.['x-queue-type'] ?? 'classic';
    return h(
        'span',
        { class: 'tags' },
        type !== 'classic' && tag(type, 'accent'),
        type === 'classic' && queue.members && tag('replicated', 'accent'),
        queue.durable === false && tag('transient', 'warn', 'Does not survive a restart'),
        queue.auto_delete && tag('auto-delete', '', 'Deleted when its last consumer unsubscribes'),
        queue.exclusive && tag('exclusive', '', 'Exclusive to one connection'),
        shared.queueSettings.map((setting) => argumentTag(setting, queue.arguments?.[setting.argument])),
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
