// The reason why a queue does not deliver the messages that it has.

import { h } from '../core/view.js';

/** A few words for each reason. Those that an operator must end have a second element; the others are normal under load. */
const REASONS = {
    no_consumers: ['Waiting for a consumer'],
    paused: ['Waiting to be resumed', 'warn'],
    prefetch: ['Waiting for acks'],
    slow_client: ['Waiting for a slow client'],
    retry_delay: ['Waiting for a retry delay'],
    message_groups: ['Waiting for busy groups'],
    tenant_max_unacked: ['Tenants at their unacked limit'],
    max_unacked: ['At its unacked limit'],
    rate: ['At its rate limit'],
    tenant_rate: ['Tenants at their rate limit'],
    dead_letters: ['Waiting for dead-lettering', 'warn'],
    leader: ['Waiting for a leader', 'bad'],
    node: ['Waiting for its node', 'bad'],
    damaged: ['Waiting for a repair', 'bad'],
};

const describe = ({ reason }) => REASONS[reason] ?? ['Waiting'];

/** The reason in a few words, for the list of queues. */
export function waitingHint({ waiting_for: waiting }) {
    if (!waiting) return null;
    const [title, kind] = describe(waiting);
    return h('div', { class: ['hint', kind], title: waiting.text }, title);
}

/** The reason and its remedy, for the page of a queue. */
export function waitingNotice({ waiting_for: waiting }) {
    if (!waiting) return null;
    const [title, kind] = describe(waiting);
    return h(
        'p',
        { class: 'card waiting-for', key: 'waiting' },
        h('strong', {}, h('span', { class: ['dot', kind], 'aria-hidden': 'true' }), title),
        h('span', {}, waiting.text, ' ', h('span', { class: 'muted' }, waiting.remedy)),
    );
}
