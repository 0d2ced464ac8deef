// The retained messages of MQTT in a virtual host. The card appears only if there are some that the user may read.

import { h } from '../core/view.js';
import { get, path, remove } from '../core/api.js';
import { bytes, date, plural } from '../core/format.js';
import { confirm, openDialog } from './dialog.js';
import { button, card, notice } from './elements.js';
import { messageDetails } from './message_view.js';
import { table } from './table.js';
import { done, failed } from './toast.js';

const PAGE_SIZE = 25;
const BODY_BYTES_MAX = 50000;
/** The page of the virtual host must appear even while these messages have no leader. */
const TIMEOUT_MS = 3000;

export function retainedMessages(page, vhost) {
    const endpoint = path('retained', vhost);
    /** The selection and its result: `{ filter, from?, found?, problem?, wasUsed? }`. */
    let shown = { filter: '#' };

    async function load(signal) {
        const current = shown;
        const query = { filter: current.filter, from: current.from, count: PAGE_SIZE };
        try {
            current.found = await get(endpoint, query, { signal, timeoutMs: TIMEOUT_MS });
            current.problem = null;
        } catch (problem) {
            if (problem.name === 'AbortError') throw problem;
            // Users who may see the virtual host need not be allowed to read its messages.
            current.problem = problem.status === 401 ? null : problem.message;
        }
    }

    function select(filter, from) {
        shown = { ...shown, filter, from };
        page.reload();
    }

    async function show({ topic }) {
        try {
            const { messages } = await get(endpoint, { filter: topic, truncate: BODY_BYTES_MAX });
            const text = messages.length > 0 ? messageDetails(messages[0], 0) : 'The message has expired or was deleted.';
            if (await openDialog({ title: topic, text, submit: 'Delete…', isWide: true, isDanger: true, onSubmit: () => true }))
                await drop(topic);
        } catch (problem) {
            failed('Loading the retained message', problem);
        }
    }

    async function drop(filter) {
        const text = 'New subscribers will no longer receive these messages. Existing subscribers are not notified.';
        await confirm(`Delete the retained messages that match ${filter}?`, text, 'Delete', async () => {
            const { deleted, refused } = await remove(endpoint, { parameters: { filter } });
            if (refused > 0)
                throw new Error(`${plural(refused, 'topic')} not deleted, because you have no permission to publish there.`);
            done(`${plural(deleted, 'retained message')} deleted`);
        });
        page.reload();
    }

    const actions = (message) =>
        h(
            'span',
            { class: 'row' },
            button('Show', () => show(message), { kind: 'small', 'aria-label': `Show ${message.topic}` }),
            button('Delete', () => drop(message.topic), { kind: 'small danger', 'aria-label': `Delete ${message.topic}` }),
        );
    const columns = [
        { label: 'Topic', isHead: true, class: 'clip', cell: (it) => it.topic },
        {
            label: 'Payload',
            class: 'clip',
            rank: 'less',
            cell: (it) => (it.payload_encoding === 'string' ? it.payload : '(binary)'),
        },
        { label: 'Size', number: true, cell: (it) => bytes(it.payload_bytes) },
        { label: 'QoS', number: true, rank: 'least', cell: (it) => String(it.qos) },
        { label: 'Expires', rank: 'least', when: (it) => it.expires_ms, cell: (it) => it.expires_ms && date(it.expires_ms) },
        { label: 'Action', cell: actions },
    ];

    function view() {
        const { filter, from, found: { messages = [], next } = {}, problem } = shown;
        if (!shown.wasUsed && messages.length === 0 && !problem) return null;
        shown.wasUsed = true;
        const field = h('input', {
            type: 'search',
            'aria-label': 'MQTT topic filter',
            placeholder: 'Filter, such as sensors/#',
            on: { change: (event) => select(event.target.value || '#') },
        });
        const dropAll = button('Delete all matching', () => drop(shown.filter), {
            kind: 'small danger',
            disabled: Boolean(problem),
        });
        return card(
            'Retained MQTT messages',
            { actions: [field, dropAll] },
            problem
                ? notice('retained', problem)
                : table({ caption: 'Retained messages', columns, rows: messages, keyOf: (it) => it.routing_key }),
            (from || next) &&
                h(
                    'div',
                    { class: 'bar foot' },
                    h(
                        'span',
                        { class: 'end' },
                        from && button('Back to start', () => select(filter), { kind: 'small' }),
                        next && button('Next', () => select(filter, next), { kind: 'small' }),
                    ),
                ),
        );
    }

    return { load, view };
}
