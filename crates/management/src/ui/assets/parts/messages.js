// The messages of a queue or stream, or the delayed messages of an exchange: browse, search, jobs, get and publish.

import { h } from '../core/view.js';
import { get, patch, path, post } from '../core/api.js';
import { count, plural } from '../core/format.js';
import { openDialog } from './dialog.js';
import { button, card, loading } from './elements.js';
import { fromObject } from './form.js';
import { jobTable } from './job_table.js';
import { messageFilter, notNegative } from './message_filter.js';
import { messageList } from './message_list.js';
import { publish } from './publish.js';
import { reportJob, startJob } from './message_jobs.js';
import { getMessages } from './get_messages.js';
import { hasRetries } from './queue_tags.js';
import { isStream } from './stream.js';
import { done, announce } from './toast.js';

const BODY_BYTES_MAX = 50000;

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
        failure: null,
        from: undefined,
        isStale: true,
        isBusy: false,
        isFilterOpen: false,
        requests: 0,
        picked: new Set(),
        opened: new Set(),
        jobs: [],
    };
    const { form, filter, clear } = messageFilter(queue, page.redraw);
    const isFiltered = () => Object.keys(filter()).length > 0;
    const getCard = getMessages(page, { vhost, name });

    async function fetchMessages(from) {
        state.requests += 1;
        const request = state.requests;
        const wanted = { count: Number(form.values.count), from, truncate: BODY_BYTES_MAX };
        const response = isFiltered() ? post(`${endpoint}/search`, { ...wanted, filter: filter() }) : get(endpoint, wanted);
        const result = await response.then(
            (found) => ({ found, failure: null }),
            (failure) => ({ found: null, failure }),
        );
        // A slow search must not replace the result of a later one.
        if (request !== state.requests) return;
        Object.assign(state, result, { from, isBusy: false });
        state.picked.clear();
    }

    async function browse(from) {
        if (!form.check()) return;
        state.isBusy = true;
        page.redraw();
        await fetchMessages(from);
        if (state.found) announce(plural(state.found.messages.length, 'message'));
        page.redraw();
    }

    async function load(signal) {
        // A refresh leaves the list as it is, because lines would move while they are read or selected. An empty one may fill.
        const isEmpty = state.found?.messages.length === 0 && !state.isFilterOpen && !isFiltered();
        if (state.isStale || isEmpty) {
            state.isStale = false;
            await fetchMessages();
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

    /** Makes the next `load` fetch the messages again. */
    function invalidate() {
        state.isStale = true;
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
        if (!(await publish({ vhost, exchange: '', key: name, title: `Publish to queue ${name}` }))) return;
        invalidate();
        page.reload();
    }

    function search(event) {
        event.preventDefault();
        browse();
    }

    function narrow(headers) {
        form.values.headers = [
            ...form.values.headers.filter((pair) => !Object.hasOwn(headers, pair.name)),
            ...fromObject(headers),
        ];
        browse();
    }

    function clearFilter() {
        clear();
        browse();
    }

    function toggleFilter() {
        state.isFilterOpen = !state.isFilterOpen;
        page.redraw();
    }

    const jobBar = () => {
        const selection =
            state.picked.size > 0
                ? `${plural(state.picked.size, 'message')} selected`
                : `All ${isFiltered() ? 'matching' : isDelayed ? 'delayed' : 'ready'} messages`;
        const jobButton = ([action, label]) =>
            button(label, () => runJob(action), { kind: action === 'delete' ? 'small danger' : 'small' });
        return h(
            'div',
            { class: ['bar', state.picked.size > 0 && 'picked'], role: 'group', 'aria-label': 'Message jobs', key: 'jobs' },
            h('strong', {}, selection),
            h('span', { class: 'row' }, Object.entries(jobsOf(queue?.())).map(jobButton)),
        );
    };

    const actions = () => [
        isFiltered() && button('Clear filter', clearFilter, { kind: 'small plain', key: 'clear' }),
        button(state.isFilterOpen ? 'Hide filter' : 'Filter', toggleFilter, {
            kind: 'small',
            'aria-expanded': String(state.isFilterOpen),
            'aria-controls': 'message-filter',
        }),
        button('Reload', () => browse(state.from), { kind: 'small', 'aria-label': 'Reload messages' }),
        !isDelayed && button('Publish a message', send, { kind: 'small' }),
    ];

    function result() {
        if (state.failure)
            return h('div', { class: 'empty', role: 'alert' }, `The messages cannot be shown: ${state.failure.message}`);
        if (!state.found) return loading(page);
        const { messages: list, scanned, next, timed_out: isTimedOut } = state.found;
        const { picked, opened } = state;
        const note = [
            `${plural(list.length, 'message')} shown`,
            isFiltered() && `${count(scanned)} scanned`,
            isTimedOut && 'time limit reached',
        ];
        return [
            jobBar(),
            list.length === 0
                ? h('div', { class: 'empty', key: 'none' }, isFiltered() ? 'No messages match the filter' : 'No messages')
                : messageList(list, { picked, opened, redraw: page.redraw, narrow, actionOf }),
            h(
                'div',
                { class: 'bar foot' },
                h('span', { class: 'muted', role: 'status' }, note.filter(Boolean).join(', ')),
                h(
                    'span',
                    { class: 'end' },
                    state.from !== undefined && button('Back to start', () => browse(), { kind: 'small' }),
                    next !== null && next !== undefined && button('Next', () => browse(next), { kind: 'small' }),
                ),
            ),
        ];
    }

    const view = () => [
        card(
            'Browse messages',
            {
                id: 'browse',
                beside: h('span', { class: 'hint least' }, 'Browsing does not affect the messages'),
                actions: actions(),
            },
            h(
                'form',
                {
                    id: 'message-filter',
                    class: 'body form',
                    hidden: !state.isFilterOpen,
                    on: { submit: search },
                    novalidate: true,
                },
                h('div', { class: 'fields' }, form.view()),
                h('div', {}, h('button', { class: 'button primary', type: 'submit', disabled: state.isBusy }, 'Search')),
            ),
            result(),
        ),
        state.jobs.length > 0 &&
            card(
                `Jobs for this ${isDelayed ? 'exchange' : 'queue'}`,
                { id: 'jobs' },
                jobTable(state.jobs, { isOfQueue: true, changed: page.reload }),
            ),
        !isDelayed && !isStream(queue()) && getCard.view(),
    ];

    return { view, load, invalidate };
}
