// The reason why a queue does not deliver the messages that it has.

import { h } from '../core/view.js';
import { withCode } from './elements.js';

/** A few words for each reason. Those that an operator must end have a second element; the others are normal under load. */
const REASONS = {
    no_consumers: ['No consumers'],
    delay: ['Delay queue'],
    paused: ['Paused', 'warn'],
    prefetch: ['Waiting for acks'],
    credit: ['Waiting for credit'],
    slow_client: ['Slow client'],
    retry_delay: ['Waiting to retry'],
    message_groups: ['Message groups are busy'],
    tenant_max_unacked: ['Tenants at their unacked limit'],
    max_unacked: ['At its unacked limit'],
    rate: ['At its rate limit'],
    tenant_rate: ['Tenants at their rate limit'],
    handover: ['Partition handover'],
    dead_letters: ['Dead letters pending', 'warn'],
    leader: ['No leader', 'bad'],
    node: ['Node is down', 'bad'],
    damaged: ['Damaged', 'bad'],
};

const describe = ({ reason }) => REASONS[reason] ?? ['Waiting'];

/** The reason in a few words, for the list of queues. */
export function waitingHint({ waiting_for: waiting }) {
    if (!waiting) return null;
    const [title, kind] = describe(waiting);
    return h('div', { class: ['hint', kind], title: waiting.text }, title);
}

/** The reason and its remedy, for the page of a queue. If the queue `hasFinding`, that has the only remedy. */
export function waitingNotice({ waiting_for: waiting }, hasFinding) {
    if (!waiting) return null;
    const [title, kind] = describe(waiting);
    return h(
        'p',
        { class: 'card waiting-for', key: 'waiting' },
        h('strong', {}, h('span', { class: ['dot', kind], 'aria-hidden': 'true' }), title),
        h('span', {}, waiting.text, ' ', !hasFinding && h('span', { class: 'muted' }, withCode(waiting.remedy ?? ''))),
    );
}
