// The recorded events of a message as a timeline, and the policies that turn their recording on.

import { h } from '../core/view.js';
import { brokerTimeMs, get, path, post, put, remove } from '../core/api.js';
import { link } from '../core/router.js';
import { may } from '../core/session.js';
import { date, duration } from '../core/format.js';
import { confirm, openDialog } from './dialog.js';
import { button, card, queryPicker } from './elements.js';
import { done } from './toast.js';

const STREAM = 'warren.trace';
const EVENTS_MAX = 200;
/** Number of a message's copies whose events are completed by a further search. */
const COPIES_MAX = 5;
const PERIODS = [
    ['1', 'The last hour'],
    ['24', 'The last day'],
    ['all', 'The whole trace'],
];
/** The text of each event, which the name of its queue follows. */
const EVENTS = {
    routed: 'Stored in',
    delivered: 'Delivered from',
    acknowledged: 'Acknowledged in',
    requeued: 'Requeued in',
    rejected: 'Rejected in',
    expired: 'Expired in',
    dropped: 'Dropped by a limit in',
    dead_lettered: 'Dead-lettered from',
};

const escaped = (name) => name.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&');
const hoursOf = (page) => page.query.hours ?? '1';

/** Clients can publish to the stream too, and a message that is not an entry must not hide the others. */
function entriesIn(payload) {
    try {
        const entry = JSON.parse(payload);
        const isKnown = entry.event === 'published' || (Object.hasOwn(EVENTS, entry.event) && typeof entry.queue === 'string');
        return isKnown && Number.isFinite(entry.at_ms) ? [entry] : [];
    } catch {
        return [];
    }
}

/** Returns `{ events, isPartial }` for the messages whose `property` is `id`. Without a trace, there are no events. */
export async function findEvents(page, { vhost, property, id }, signal) {
    let isPartial = false;

    async function entriesWith(fields, sinceMs) {
        const filter = { text: JSON.stringify(fields).slice(1, -1), since_ms: sinceMs };
        const found = await post(path('queues', vhost, STREAM, 'messages', 'search'), { filter, count: EVENTS_MAX }, { signal });
        isPartial ||= found.timed_out || found.messages.length === EVENTS_MAX;
        return found.messages.flatMap(({ payload }) => entriesIn(payload));
    }

    try {
        const queues = await get(
            path('queues', vhost),
            { page: 1, name: `^${escaped(STREAM)}$`, use_regex: true, columns: 'name' },
            { signal },
        );
        if (queues.items.length === 0) return { events: [] };
        const hours = hoursOf(page);
        const events = await entriesWith({ [property]: id }, hours === 'all' ? undefined : brokerTimeMs() - hours * 3600000);
        // While a message is only on disk, its entries have no properties, but only its queue and its number there.
        const copies = events.filter(({ event }) => event === 'routed');
        isPartial ||= copies.length > COPIES_MAX;
        for (const copy of copies.slice(0, COPIES_MAX))
            events.push(...(await entriesWith({ queue: copy.queue, id: copy.id, exchange: null }, copy.at_ms)));
        return { events: events.sort((a, b) => a.at_ms - b.at_ms), isPartial };
    } catch (error) {
        return { events: [], error };
    }
}

/** Returns the policies of a virtual host that have the key `trace`. */
export const tracePolicies = async (vhost, signal) =>
    (await get(path('policies', vhost), undefined, { signal })).filter(({ definition }) => definition.trace);

/** `found` is the result of `findEvents`, if a search has ended. */
export function traceCard(page, { vhost, policies, found }) {
    const actions = [
        found && queryPicker('Period', 'hours', hoursOf(page), PERIODS),
        may('policymaker') && button('Trace a queue', () => start(page, vhost), { kind: 'small' }),
    ];
    const policyView = (policy) =>
        h(
            'div',
            { class: 'bar', key: policy.name },
            h(
                'span',
                {},
                `The policy ${policy.name} traces `,
                h('code', {}, policy.pattern),
                ', unless another policy takes precedence',
            ),
            may('policymaker') &&
                button('Stop tracing', () => stop(page, policy), {
                    kind: 'small',
                    'aria-label': `Stop tracing with policy ${policy.name}`,
                }),
        );
    return card(
        'Timeline',
        { actions },
        policies.map(policyView),
        found?.isPartial &&
            h('div', { class: 'bar warn' }, 'The timeline may be incomplete, because the search reached a limit.'),
        found?.events.length > 0
            ? h('ol', { class: 'timeline' }, found.events.map(eventView.bind(null, vhost)))
            : h('div', { class: 'empty' }, withoutEvents(policies, found)),
    );
}

function withoutEvents(policies, found) {
    if (found?.error) return `The trace could not be read: ${found.error.message}`;
    if (policies.length === 0) return 'Tracing is off. While a queue is traced, the broker records what happens to its messages.';
    return found ? 'No events were recorded for this ID in this period.' : 'Enter an ID to see the events of a traced message.';
}

function eventView(vhost, { event, at_ms: atMs, queue, exchange, routing_key: key }, index, events) {
    const origin = `to ${exchange || 'the default exchange'}${key ? ` with the routing key ${key}` : ''}`;
    // Only a traced exchange records the event `published`. Without it, the first event of the queue names the origin.
    const suffix = index === 0 && typeof exchange === 'string' ? `, published ${origin}` : '';
    const text =
        event === 'published'
            ? `Published ${origin}`
            : [`${EVENTS[event]} `, h('a', { href: link(['queues', vhost, queue]) }, queue), suffix];
    const time = index === 0 ? date(atMs) : `${duration(atMs - events[0].at_ms)} after the first event`;
    return h('li', {}, h('div', {}, text), h('div', { class: 'muted', title: date(atMs) }, time));
}

const save = ({ vhost, name, ...policy }) => put(path('policies', vhost, name), policy);

async function start(page, vhost) {
    const isDone = await openDialog({
        title: 'Trace a queue',
        text:
            `The broker will record the events of the queue's messages in the stream ${STREAM}. If the queue has a policy, ` +
            'tracing is added to that policy, so every queue that uses the policy will be traced.',
        fields: [{ name: 'queue', label: 'Queue', type: 'text', required: true, vhost, suggest: () => 'queues' }],
        submit: 'Start tracing',
        async onSubmit({ queue }) {
            const { policy: name, type } = await get(path('queues', vhost, queue)).catch((error) => {
                throw error.status === 404 ? new Error(`there is no queue '${queue}' in vhost '${vhost}'`) : error;
            });
            if (type === 'stream') throw new Error('streams cannot be traced');
            // Only one policy applies to a queue, so a second one would have no effect, or replace the queue's settings.
            const pattern = `^${escaped(queue)}$`;
            const policies = await get(path('policies', vhost));
            const named = (wanted) => policies.find((policy) => policy.name === wanted);
            let unused = `trace-${queue}`;
            for (let number = 2; named(unused); number++) unused = `trace-${queue}-${number}`;
            const policy = named(name) ?? { vhost, name: unused, pattern, 'apply-to': 'queues', priority: -1, definition: {} };
            await save({ ...policy, definition: { ...policy.definition, trace: true } });
        },
    });
    if (!isDone) return;
    done('Tracing started');
    page.reload();
}

async function stop(page, { vhost, name }) {
    const isDone = await confirm(
        `Stop tracing with policy ${name}?`,
        'The recorded events are kept.',
        'Stop tracing',
        async () => {
            const policy = await get(path('policies', vhost, name));
            delete policy.definition.trace;
            await (Object.keys(policy.definition).length > 0 ? save(policy) : remove(path('policies', vhost, name)));
        },
    );
    if (!isDone) return;
    done('Tracing stopped');
    page.reload();
}
