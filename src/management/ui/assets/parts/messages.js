// The messages of a queue or stream, or the delayed messages of an exchange: browse, search, jobs, get and publish.

import { h } from '../core/view.js';
import { get, patch, path, post } from '../core/api.js';
import { count, plural } from '../core/format.js';
import { openDialog } from './dialog.js';
import { button, card } from './elements.js';
import { makeForm, toTexts } from './form.js';
import { jobTable } from './job_table.js';
import { messageView } from './message_view.js';
import { publish } from './publish.js';
import { reportJob, startJob } from './message_jobs.js';
import { getMessages } from './get_messages.js';
import { hasRetries } from './queue_tags.js';
import { isStream } from './stream.js';
import { done, failed, announce } from './toast.js';

const COUNTS = ['10', '25', '50', '100', '250'];
const BODY_BYTES_MAX = 50000;

const FIELDS = [
    { name: 'count', label: 'Show', type: 'select', options: COUNTS, value: '25' },
    { name: 'text', label: 'Body contains', type: 'text' },
    { name: 'routing_key', label: 'Routing key', type: 'text', help: '* matches any text' },
    { name: 'exchange', label: 'Exchange', type: 'text' },
    { name: 'headers', label: 'Headers', type: 'pairs', add: 'Add a header', help: '* matches any text in values' },
    {
        name: 'properties',
        label: 'Properties',
        type: 'pairs',
        add: 'Add a property',
        known: ['message_id', 'correlation_id', 'content_type', 'type', 'app_id', 'user_id', 'reply_to', 'priority'].map(
            (name) => ({ name, type: 'text' }),
        ),
    },
];

const notNegative = (text) => (text.startsWith('-') ? 'Enter 0 or more' : '');

const STREAM_FIELDS = [
    { name: 'from_offset', label: 'From offset', type: 'number', check: notNegative },
    { name: 'before_offset', label: 'Before offset', type: 'number', check: notNegative },
    { name: 'since_ms', label: 'Arrived since', type: 'time' },
    { name: 'before_ms', label: 'Arrived before', type: 'time' },
];

/** Returns the jobs that are possible, with their labels. */
function jobsOf(queue) {
    if (!queue) return { release: 'Release', move: 'Move', copy: 'Copy', delete: 'Delete' };
    if (isStream(queue)) return { copy: 'Copy' };
    return {
        move: 'Move',
        copy: 'Copy',
        redrive: 'Redrive',
        ...(hasRetries(queue) && { release: 'Release retries' }),
        delete: 'Delete',
    };
}

/** `queue()` returns the queue as it was last loaded. Without it, `name` is a delayed exchange. */
export function messages(page, { vhost, name, queue }) {
    const isDelayed = !queue;
    const endpoint = isDelayed ? path('exchanges', vhost, name, 'delayed') : path('queues', vhost, name, 'messages');
    const state = {
        found: null,
        from: undefined,
        isBusy: false,
        isFilterOpen: false,
        canBrowse: true,
        picked: new Set(),
        jobs: [],
    };
    const special = [
        { name: 'delayId', label: 'Delay ID', type: 'text', when: () => isDelayed },
        { name: 'tenant', label: 'Tenant', type: 'text', when: () => queue?.().tenants },
        ...STREAM_FIELDS.map((field) => ({ ...field, when: () => isStream(queue?.()) })),
    ];
    const form = makeForm([FIELDS[0], ...special, ...FIELDS.slice(1)], () => page.redraw());
    const getCard = getMessages(page, { vhost, name });

    /** Returns the filter as the API expects it; empty if no fields are set. */
    function filter() {
        const { text, routing_key, exchange, tenant, delayId, headers, properties } = form.values;
        // This runs with each redraw, so a list may be incomplete.
        const wanted = {
            text,
            routing_key,
            exchange,
            tenant,
            headers: { ...toTexts(headers), ...(delayId && { 'x-delay-id': delayId }) },
            properties: toTexts(properties),
        };
        for (const field of STREAM_FIELDS) {
            const given = form.values[field.name];
            if (given) wanted[field.name] = field.type === 'time' ? Date.parse(given) : Number(given);
        }
        return Object.fromEntries(
            Object.entries(wanted).filter(([, value]) =>
                typeof value === 'object' ? Object.keys(value).length > 0 : value !== '',
            ),
        );
    }

    async function browse(from) {
        if (!form.check()) return;
        state.isBusy = true;
        page.redraw();
        const wanted = { count: Number(form.values.count), from, truncate: BODY_BYTES_MAX };
        const currentFilter = filter();
        try {
            state.found =
                Object.keys(currentFilter).length > 0
                    ? await post(`${endpoint}/search`, { ...wanted, filter: currentFilter })
                    : await get(endpoint, wanted);
            state.from = from;
            state.picked.clear();
            announce(plural(state.found.messages.length, 'message'));
        } catch (error) {
            if (error.status === 404 || error.status === 405) state.canBrowse = false;
            failed('Show messages', error);
        }
        state.isBusy = false;
        page.redraw();
    }

    async function load(signal) {
        if (!state.canBrowse) return;
        if (isDelayed && !state.isOpened) {
            state.isOpened = true;
            await browse();
        }
        try {
            const jobs = await get('jobs', undefined, { signal });
            state.jobs = jobs
                .filter((job) => job.vhost === vhost && (isDelayed ? job.delayed_exchange : job.queue) === name)
                .slice(0, 5);
        } catch (error) {
            // Other brokers have no jobs, and not all users may see them.
            if (error.name === 'AbortError') throw error;
            state.jobs = [];
        }
    }

    async function runJob(action) {
        if (!form.check()) return;
        const ids = [...state.picked];
        const job = await startJob({ vhost, name, endpoint, isDelayed, action, ids, filter: filter() });
        if (!job) return;
        state.picked.clear();
        page.reload();
        await reportJob(job);
        if (!page.isOpen()) return;
        page.reload();
        // Browsing would discard a selection made during the job.
        if (state.picked.size === 0) await browse(state.from);
    }

    async function reschedule(id) {
        const isDone = await openDialog({
            title: `Reschedule ${id}`,
            text: 'This applies to all messages with this delay ID.',
            fields: [{ name: 'seconds', label: 'Seconds from now', type: 'number', required: true, check: notNegative }],
            submit: 'Reschedule',
            onSubmit: ({ seconds }) =>
                patch(`${endpoint}/${path(id)}`, { delay_ms: seconds * 1000 }).then(() => done(`Rescheduled ${id}`)),
        });
        if (isDone) await browse(state.from);
    }

    function actionOf(message) {
        const id = isDelayed && message.properties?.headers?.['x-delay-id'];
        return id && button('Reschedule', () => reschedule(id), { kind: 'small', 'aria-label': `Reschedule ${id}` });
    }

    async function send() {
        if (await publish({ vhost, exchange: '', key: name, title: `Publish to queue ${name}` })) page.reload();
    }

    const toggle = (id) => {
        if (!state.picked.delete(id)) state.picked.add(id);
        page.redraw();
    };

    const jobBar = () => {
        const selection =
            state.picked.size > 0
                ? `${plural(state.picked.size, 'message')} selected`
                : Object.keys(filter()).length > 0
                  ? 'All matching messages'
                  : `All ${isDelayed ? 'delayed' : 'ready'} messages`;
        const jobButton = ([action, label]) =>
            button(label, () => runJob(action), { kind: action === 'delete' ? 'small danger' : 'small' });
        return h(
            'div',
            { class: 'bar picked', role: 'group', 'aria-label': 'Message jobs' },
            h('strong', {}, selection),
            Object.entries(jobsOf(queue?.())).map(jobButton),
        );
    };

    const browseCard = () =>
        card(
            'Browse messages',
            {
                id: 'browse',
                beside: h('span', { class: 'hint' }, 'Does not change the messages'),
                actions: !isDelayed && button('Publish a message', send, { kind: 'small' }),
            },
            h(
                'form',
                {
                    class: 'body form',
                    on: {
                        submit: (event) => {
                            event.preventDefault();
                            browse(undefined);
                        },
                    },
                    novalidate: true,
                },
                h(
                    'div',
                    { class: 'row' },
                    h(
                        'button',
                        { class: 'button primary', type: 'submit', disabled: state.isBusy },
                        Object.keys(filter()).length > 0 ? 'Search' : 'Show messages',
                    ),
                    button(state.isFilterOpen ? 'Hide filter' : 'Filter', openFilter, {
                        'aria-expanded': String(state.isFilterOpen),
                        'aria-controls': 'message-filter',
                    }),
                ),
                h('div', { id: 'message-filter', class: 'fields', hidden: !state.isFilterOpen }, form.view()),
            ),
            state.found && [jobBar(), resultView(state, { toggle, browse, actionOf })],
        );

    function openFilter() {
        state.isFilterOpen = !state.isFilterOpen;
        page.redraw();
    }

    const view = () => [
        state.canBrowse ? browseCard() : !isDelayed && h('div', { class: 'row' }, button('Publish a message', send)),
        state.jobs.length > 0 &&
            card(
                `Jobs of this ${isDelayed ? 'exchange' : 'queue'}`,
                { id: 'jobs' },
                jobTable(state.jobs, { isOfQueue: true, changed: page.reload }),
            ),
        !isDelayed && !isStream(queue()) && getCard.view(),
    ];

    return { view, load };
}

function resultView(state, { toggle, browse, actionOf }) {
    const { messages: list, scanned, next, timed_out: isTimedOut } = state.found;
    const note = [`${plural(list.length, 'message')} shown, ${count(scanned)} scanned`, isTimedOut && 'time limit reached']
        .filter(Boolean)
        .join('; ');
    const pick = (message) =>
        h('input', {
            type: 'checkbox',
            checked: state.picked.has(message.id),
            'aria-label': `Select message ${message.id}`,
            on: { change: () => toggle(message.id) },
        });
    return [
        list.length === 0
            ? h('div', { class: 'empty', key: 'none' }, 'No messages')
            : h(
                  'div',
                  { key: 'list' },
                  list.map((message, at) => messageView(message, at, pick(message), actionOf(message))),
              ),
        h(
            'div',
            { class: 'bar foot' },
            h('span', { class: 'muted', role: 'status' }, note),
            h(
                'span',
                { class: 'end' },
                state.from !== undefined && button('Back to start', () => browse(undefined), { kind: 'small' }),
                next !== null && next !== undefined && button('Next', () => browse(next), { kind: 'small' }),
            ),
        ),
    ];
}
