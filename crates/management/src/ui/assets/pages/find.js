// Finds messages by their ID in all queues and delayed exchanges of a virtual host, and shows their traced events.

import { h } from '../core/view.js';
import { post } from '../core/api.js';
import { link, updateQuery } from '../core/router.js';
import { loadVhosts } from '../core/shared.js';
import { count, plural } from '../core/format.js';
import { heading, queryPicker, vhostOf, vhostPicker } from '../parts/elements.js';
import { messageView } from '../parts/message_view.js';
import { findEvents, traceCard, tracePolicies } from '../parts/trace.js';

const TITLE = 'Find a message';
const PROPERTIES = [
    ['message_id', 'Message ID'],
    ['correlation_id', 'Correlation ID'],
];
const MESSAGES_MAX = 100;
const INCOMPLETE_MAX = 10;
const BODY_BYTES_MAX = 10000;

export function open(page) {
    /** The latest search: `{ vhost, result?, error?, trace? }`. It reads all messages, so a refresh does not repeat it. */
    let search = null;
    let policies = [];
    const property = () => page.query.by ?? 'message_id';

    async function load(signal) {
        await loadVhosts(signal);
        policies = vhostOf(page) ? await tracePolicies(vhostOf(page), signal) : [];
        if (search || !page.query.id) return;
        const current = { vhost: vhostOf(page) };
        search = current;
        try {
            current.result = await post(
                'messages/search',
                { vhost: current.vhost, [property()]: page.query.id, count: MESSAGES_MAX, truncate: BODY_BYTES_MAX },
                { signal },
            );
        } catch (error) {
            current.error = error;
        }
        page.redraw();
        current.trace = await findEvents(page, { vhost: current.vhost, property: property(), id: page.query.id }, signal);
    }

    function onQuery() {
        search = null;
    }

    function submit(event) {
        event.preventDefault();
        onQuery();
        updateQuery({ id: event.target.elements.wanted.value.trim() });
        page.redraw();
        page.reload();
    }

    function content() {
        if (!page.query.id)
            return h(
                'div',
                { class: 'empty' },
                'Enter an ID to search all queues and delayed messages in a virtual host. Searching does not affect the messages.',
            );
        if (search?.error)
            return h(
                'div',
                { class: 'body' },
                h('p', { class: 'failure', role: 'alert' }, `Search failed: ${search.error.message}`),
            );
        return search?.result ? resultView(search) : h('div', { class: 'empty' }, 'Searching…');
    }

    const form = () =>
        h(
            'form',
            { class: 'bar', role: 'search', on: { submit } },
            h('input', {
                type: 'search',
                name: 'wanted',
                value: page.query.id ?? '',
                placeholder: 'ID of the message',
                'aria-label': 'ID of the message',
                'aria-keyshortcuts': '/',
                autocomplete: 'off',
                spellcheck: 'false',
            }),
            queryPicker('By', 'by', property(), PROPERTIES),
            vhostPicker(page),
            h('button', { class: 'button primary', type: 'submit' }, 'Find'),
        );

    return {
        title: TITLE,
        load,
        onQuery,
        view: () => [
            heading(TITLE),
            h(
                'div',
                { class: 'stack' },
                h('section', { class: 'card', 'aria-label': TITLE }, form(), content()),
                vhostOf(page) && traceCard(page, { vhost: vhostOf(page), policies, found: search?.trace }),
            ),
        ],
    };
}

function resultView({ vhost, result: { messages, scanned, incomplete, timed_out: isTimedOut } }) {
    const place = ({ queue, delayed_exchange: exchange, transaction_id: transaction }) =>
        h(
            'a',
            {
                href: queue
                    ? link(['queues', vhost, queue], { tab: 'messages' })
                    : link(['exchanges', vhost, exchange], { tab: transaction ? 'transactions' : 'delayed' }),
            },
            queue ? `Queue ${queue}` : `Exchange ${exchange}`,
        );
    const isPartial = isTimedOut || incomplete.length > 0;
    const reasons = [
        h('strong', {}, isTimedOut ? 'The search reached its time limit' : 'The search is incomplete'),
        ...incomplete.slice(0, INCOMPLETE_MAX).map((one) => [place(one), `: ${one.reason}`]),
        incomplete.length > INCOMPLETE_MAX && `and ${count(incomplete.length - INCOMPLETE_MAX)} more`,
    ];
    return [
        isPartial &&
            h(
                'div',
                { class: 'bar warn' },
                h(
                    'ul',
                    {},
                    reasons.map((reason) => reason && h('li', {}, reason)),
                ),
            ),
        h(
            'div',
            {},
            messages.map((message, at) => messageView(message, at, h('strong', { class: 'place' }, place(message)))),
        ),
        messages.length === 0 &&
            h(
                'div',
                { class: 'empty' },
                isPartial
                    ? 'Not found in the scanned messages.'
                    : 'Not found. The message may have been acknowledged, expired or unroutable, or it may be in a queue that you have no permission to read.',
            ),
        h(
            'div',
            { class: 'bar foot muted', role: 'status' },
            `${messages.length === MESSAGES_MAX ? 'The first ' : ''}${plural(messages.length, 'message')} found, ${count(scanned)} scanned`,
        ),
    ];
}
