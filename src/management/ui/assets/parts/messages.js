// The Messages tab of a queue: browse, search, jobs, get and publish.

import { h } from '../core/view.js';
import { get, path, post } from '../core/api.js';
import { count, plural } from '../core/format.js';
import { button, card } from './elements.js';
import { makeForm, toTexts } from './form.js';
import { jobTable } from './job_table.js';
import { messageView } from './message_view.js';
import { publish } from './publish.js';
import { reportJob, startJob } from './message_jobs.js';
import { getMessages } from './get_messages.js';
import { failed, announce } from './toast.js';

const COUNTS = ['10', '25', '50', '100', '250'];
const BODY_BYTES_MAX = 50000;

const FIELDS = [
    { name: 'count', label: 'Show', type: 'select', options: COUNTS, value: '25' },
    { name: 'text', label: 'Body contains', type: 'text' },
    { name: 'routing_key', label: 'Routing key', type: 'text', help: '* matches any text' },
    { name: 'exchange', label: 'Exchange', type: 'text' },
    { name: 'headers', label: 'Headers', type: 'pairs', add: 'Add a header', help: '* matches any text in values' },
    { name: 'properties', label: 'Properties', type: 'pairs', add: 'Add a property', known: ['message_id', 'correlation_id', 'content_type', 'type', 'app_id', 'user_id', 'reply_to', 'priority'].map((name) => ({ name, type: 'text' })) },
];

export function messages(page, { vhost, name }) {
    const endpoint = path('queues', vhost, name);
    const state = { found: null, from: undefined, isBusy: false, isFilterOpen: false, canBrowse: true, picked: new Set(), jobs: [] };
    const form = makeForm(FIELDS, () => page.redraw());
    const getCard = getMessages(page, { vhost, name });

    /** Returns the filter as the API expects it; empty if no fields are set. */
    function filter() {
        const { text, routing_key, exchange, headers, properties } = form.values;
        // This runs with each redraw, so a list may be incomplete.
        const wanted = { text, routing_key, exchange, headers: toTexts(headers), properties: toTexts(properties) };
        return Object.fromEntries(Object.entries(wanted).filter(([, value]) => (typeof value === 'string' ? value !== '' : Object.keys(value).length > 0)));
    }

    async function browse(from) {
        if (!form.check()) return;
        state.isBusy = true;
        page.redraw();
        const wanted = { count: Number(form.values.count), from, truncate: BODY_BYTES_MAX };
        const currentFilter = filter();
        try {
            state.found = Object.keys(currentFilter).length > 0 ? await post(`${endpoint}/messages/search`, { ...wanted, filter: currentFilter }) : await get(`${endpoint}/messages`, wanted);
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

    async function loadJobs(signal) {
        if (!state.canBrowse) return;
        try {
            const jobs = await get('jobs', undefined, { signal });
            state.jobs = jobs.filter((job) => job.vhost === vhost && job.queue === name).slice(0, 5);
        } catch (error) {
            // Other brokers have no jobs, and not all users may see them.
            if (error.name === 'AbortError') throw error;
            state.jobs = [];
        }
    }

    async function runJob(action) {
        const ids = [...state.picked];
        const job = await startJob({ vhost, name, action, ids, filter: filter() });
        if (!job) return;
        state.picked.clear();
        page.reload();
        await reportJob(job);
        if (!page.isOpen()) return;
        page.reload();
        // Browsing would discard a selection made during the job.
        if (state.picked.size === 0) await browse(state.from);
    }

    async function send() {
        if (await publish({ vhost, exchange: '', key: name, title: `Publish to queue ${name}` })) page.reload();
    }

    const toggle = (id) => {
        if (!state.picked.delete(id)) state.picked.add(id);
        page.redraw();
    };

    const jobBar = () => {
        const selection = state.picked.size > 0 ? `${plural(state.picked.size, 'message')} selected` : Object.keys(filter()).length > 0 ? 'All matching messages' : 'All ready messages';
        const jobButton = (action, label, kind = '') => button(label, () => runJob(action), { kind: `small ${kind}` });
        return h('div', { class: 'bar picked', role: 'group', 'aria-label': 'Message jobs' }, h('strong', {}, selection), jobButton('move', 'Move'), jobButton('copy', 'Copy'), jobButton('redrive', 'Redrive'), jobButton('delete', 'Delete', 'danger'));
    };

    const browseCard = () =>
        card(
            'Browse messages',
            { id: 'browse', beside: h('span', { class: 'hint' }, 'Does not change the messages'), actions: button('Publish a message', send, { kind: 'small' }) },
            h(
                'form',
                { class: 'body form', on: { submit: (event) => (event.preventDefault(), browse(undefined)) }, novalidate: true },
                h('div', { class: 'row' }, h('button', { class: 'button primary', type: 'submit', disabled: state.isBusy }, Object.keys(filter()).length > 0 ? 'Search' : 'Show messages'), button(state.isFilterOpen ? 'Hide filter' : 'Filter', openFilter, { 'aria-expanded': String(state.isFilterOpen), 'aria-controls': 'message-filter' })),
                h('div', { id: 'message-filter', class: 'fields', hidden: !state.isFilterOpen }, form.view()),
            ),
            state.found && [jobBar(), resultView(state, { toggle, browse })],
        );

    function openFilter() {
        state.isFilterOpen = !state.isFilterOpen;
        page.redraw();
    }

    const view = () => [
        state.canBrowse ? browseCard() : h('div', { class: 'row' }, button('Publish a message', send)),
        state.jobs.length > 0 && card('Jobs of this queue', { id: 'jobs' }, jobTable(state.jobs, { isOfQueue: true, changed: page.reload })),
        getCard.view(),
    ];

    return { view, load: loadJobs };
}

function resultView(state, { toggle, browse }) {
    const { messages: list, scanned, next, timed_out: isTimedOut } = state.found;
    const note = [`${plural(list.length, 'message')} shown, ${count(scanned)} scanned`, isTimedOut && 'time limit reached'].filter(Boolean).join('; ');
    const pick = (message) => h('input', { type: 'checkbox', checked: state.picked.has(message.id), 'aria-label': `Select message ${message.id}`, on: { change: () => toggle(message.id) } });
    return [
        list.length === 0 ? h('div', { class: 'empty', key: 'none' }, 'No messages') : h('div', { key: 'list' }, list.map((message, at) => messageView(message, at, pick(message)))),
        h('div', { class: 'bar foot' }, h('span', { class: 'muted', role: 'status' }, note), h('span', { class: 'end' }, state.from !== undefined && button('Back to start', () => browse(undefined), { kind: 'small' }), next !== null && next !== undefined && button('Next', () => browse(next), { kind: 'small' }))),
    ];
}
