// The special properties of a queue as short tags.

import { h } from '../core/view.js';
import { state, tag } from './elements.js';

/** Short tags for arguments and policy keys. */
const TAGS = {
    'message-ttl': 'TTL',
    expires: 'Exp',
    'max-length': 'Lim',
    'max-length-bytes': 'Lim B',
    'dead-letter-exchange': 'DLX',
    'max-priority': 'Pri',
    'single-active-consumer': 'SAC',
    'delivery-limit': 'DLim',
    'delayed-retry-type': 'Retry',
    'message-deduplication': 'Dedup',
    'max-age': 'Age',
    'message-group-header': 'Groups',
    'message-group-property': 'Groups',
    'tenant-header': 'Fair',
    'tenant-property': 'Fair',
    'producer-sequences': 'Seq',
};

export function queueTags(queue) {
    const type = queue.type ?? queue.arguments?.['x-queue-type'] ?? 'classic';
    return h(
        'span',
        { class: 'tags' },
        type !== 'classic' && tag(type, 'accent'),
        queue.durable === false && tag('transient', 'warn', 'Does not survive a restart'),
        queue.auto_delete && tag('AD', '', 'Auto-delete: deleted with its last consumer'),
        queue.exclusive && tag('Excl', '', 'Exclusive to one connection'),
        Object.keys(queue.arguments ?? {}).map(
            (name) =>
                TAGS[name.replace(/^x-/, '')] &&
                tag(TAGS[name.replace(/^x-/, '')], '', `${name}: ${JSON.stringify(queue.arguments[name])}`),
        ),
        queue.policy && tag(queue.policy, 'accent', 'Policy'),
        queue.operator_policy && tag(queue.operator_policy, 'warn', 'Operator policy'),
    );
}

const BAD = new Set(['down', 'crashed', 'stopped', 'minority']);

export function queueState(queue) {
    if (queue.idle_since && queue.state === 'running' && !queue.message_stats?.publish_details?.rate) return state('idle', '');
    const name = queue.state ?? 'unknown';
    return state(name, name === 'running' ? 'good' : BAD.has(name) ? 'bad' : 'warn');
}
