// The search over all pages and objects. It loads their names once when it opens, and filters them in the browser.

import { build, h, render } from '../core/view.js';
import { get } from '../core/api.js';
import { go } from '../core/router.js';
import { may } from '../core/session.js';
import { count } from '../core/format.js';
import { PAGES, pageAt } from '../pages.js';
import { icon } from './icons.js';

const RESULTS_MAX = 30;

/** Each kind has the `page` that lists it. `entry(object)` overrides the `name`, `note`, `at` and `query` of a result. */
const KINDS = [
    { page: 'queues', label: 'Queue', entry: ({ vhost, name }) => ({ at: ['queues', vhost, name] }) },
    {
        page: 'exchanges',
        label: 'Exchange',
        entry: ({ vhost, name }) => ({ name: name || '(default exchange)', at: ['exchanges', vhost, name || 'amq.default'] }),
    },
    { page: 'vhosts', label: 'Virtual host' },
    { page: 'users', label: 'User' },
    { page: 'policies', label: 'Policy', entry: ({ name }) => ({ at: ['policies'], query: { name } }) },
    {
        page: 'policies',
        endpoint: 'operator-policies',
        label: 'Operator policy',
        entry: ({ name }) => ({ at: ['policies'], query: { name, tab: 'operator' } }),
    },
    { page: 'cluster', endpoint: 'nodes', label: 'Node' },
    {
        page: 'connections',
        label: 'Connection',
        columns: 'name,vhost,user_provided_name',
        entry: ({ name, user_provided_name: given }) => given && { name: `${given} (${name})` },
    },
    {
        page: 'channels',
        label: 'Channel',
        columns: 'name,vhost,connection_details.user_provided_name',
        entry: ({ name, connection_details: client }) =>
            client?.user_provided_name && { name: `${client.user_provided_name} (${name})` },
    },
    {
        page: 'consumers',
        label: 'Consumer',
        columns: 'consumer_tag,queue',
        entry: ({ consumer_tag: name, queue }) => ({
            name,
            note: queue.name,
            at: ['queues', queue.vhost, queue.name],
            query: { tab: 'consumers' },
        }),
    },
];

async function loadEntries({ page, endpoint = page, label, columns = 'name,vhost', entry }, signal) {
    const objects = await get(endpoint, { columns }, { signal });
    return objects.map((object) => ({
        page,
        label,
        name: object.name,
        note: object.vhost !== '/' && object.vhost,
        at: [page, object.name],
        ...entry?.(object),
    }));
}

/** Returns the entries whose name contains all words of the text: first equal names, then those that begin with it. */
function matching(entries, text) {
    const words = text.split(/\s+/);
    const ranks = [[], [], []];
    for (const entry of entries) {
        const name = entry.name.toLowerCase();
        if (words.every((word) => name.includes(word))) ranks[name === text ? 0 : name.startsWith(text) ? 1 : 2].push(entry);
    }
    return ranks.flat();
}

export function openSearch() {
    if (document.querySelector('dialog[open]')) return;
    const pages = PAGES.filter((page) => page.title && may(page.needs)).map(({ name, title, at }) => ({
        page: name,
        label: 'Page',
        name: title,
        at,
    }));
    const kinds = KINDS.filter(({ page }) => may(pageAt([page]).page.needs));
    const state = {
        text: '',
        lists: kinds.map(() => []),
        pending: kinds.length,
        failures: [],
        results: [],
        total: 0,
        selected: 0,
    };
    const stop = new AbortController();
    const node = build(
        h('dialog', {
            class: 'search',
            'aria-label': 'Search',
            on: {
                click: ({ target }) => target === node && node.close(),
                close: () => {
                    stop.abort();
                    node.remove();
                },
            },
        }),
    );

    function search(text) {
        const matches = text ? matching([pages, ...state.lists].flat(), text.toLowerCase()) : pages;
        const results = matches.slice(0, RESULTS_MAX);
        if (text && state.pending === 0)
            results.push({
                page: 'find',
                label: 'Message',
                name: `Find the message with the ID “${text}”`,
                at: ['find'],
                query: { id: text },
            });
        Object.assign(state, { text, results, total: matches.length });
        select(0);
    }

    function select(at) {
        state.selected = at;
        render(node, view());
        node.querySelector('[aria-selected="true"]')?.scrollIntoView({ block: 'nearest' });
    }

    function choose(entry) {
        node.close();
        go(entry.at, entry.query);
    }

    function onKey(event) {
        const { results, selected } = state;
        const step = { ArrowDown: 1, ArrowUp: -1, Enter: 0 }[event.key];
        if (step === undefined || event.isComposing || results.length === 0) return;
        event.preventDefault();
        if (step === 0) choose(results[selected]);
        else select((selected + step + results.length) % results.length);
    }

    const option = (entry, at) =>
        h(
            'li',
            {
                role: 'option',
                id: `search-${at}`,
                'aria-selected': String(at === state.selected),
                on: { click: () => choose(entry) },
            },
            icon(entry.page),
            h('span', { class: 'name' }, entry.name, ' ', h('span', { class: 'hint' }, entry.note)),
            h('span', { class: 'hint nowrap' }, entry.label),
        );

    function status() {
        if (state.pending > 0) return 'Loading…';
        if (state.failures.length > 0) return `Could not load: ${state.failures.join(', ')}`;
        return state.total > RESULTS_MAX ? `${RESULTS_MAX} of ${count(state.total)} results` : '';
    }

    const field = {
        type: 'text',
        role: 'combobox',
        placeholder: 'Name of any object, or a message ID',
        'aria-label': 'Name or message ID',
        'aria-expanded': 'true',
        'aria-controls': 'search-results',
        autocomplete: 'off',
        autocapitalize: 'none',
        spellcheck: 'false',
    };
    const view = () => [
        h(
            'header',
            {},
            icon('search', 18),
            h('input', {
                ...field,
                'aria-activedescendant': state.results.length > 0 && `search-${state.selected}`,
                on: { input: ({ target }) => search(target.value.trim()), keydown: onKey },
            }),
        ),
        h(
            'ul',
            { role: 'listbox', id: 'search-results', 'aria-label': 'Results', 'aria-busy': String(state.pending > 0) },
            state.results.map(option),
        ),
        h(
            'footer',
            { class: 'hint' },
            h('span', { role: 'status' }, status()),
            [
                ['↑ ↓', 'select'],
                ['Enter', 'open'],
                ['Esc', 'close'],
            ].map(([key, effect]) => h('span', { class: 'least' }, h('kbd', {}, key), ` ${effect}`)),
        ),
    ];

    search('');
    document.body.append(node);
    node.showModal();
    kinds.forEach(async (kind, at) => {
        try {
            state.lists[at] = await loadEntries(kind, stop.signal);
        } catch {
            state.failures.push(kind.endpoint ?? kind.page);
        }
        state.pending -= 1;
        search(state.text);
    });
}
