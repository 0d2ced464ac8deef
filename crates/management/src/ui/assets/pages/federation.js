// Federation: the status of the links, the upstreams, and a form for new ones. Policies choose what is federated.

import { h } from '../core/view.js';
import { get, path, put, remove } from '../core/api.js';
import { settings } from '../core/settings.js';
import { may } from '../core/session.js';
import { count, rate } from '../core/format.js';
import { button, heading, state } from '../parts/elements.js';
import { openDialog, confirm } from '../parts/dialog.js';
import { toObject } from '../parts/form.js';
import { each, vhostField } from '../parts/queue_forms.js';
import { done } from '../parts/toast.js';
import { wholeList } from '../parts/whole_list.js';

const COLORS = { starting: 'warn', running: 'good', blocked: 'warn', error: 'bad' };
const UPSTREAM = 'federation-upstream';

const OPTIONS = [
    { name: 'exchange', type: 'text', help: 'Name of the upstream exchange; defaults to the local name' },
    { name: 'queue', type: 'text', help: 'Name of the upstream queue; defaults to the local name' },
    { name: 'max-hops', type: 'number', example: '1', help: 'Maximum number of federation links that a message may cross' },
    {
        name: 'queue-type',
        type: 'text',
        example: 'quorum',
        help: 'Type of the upstream queue that buffers messages for a federated exchange',
    },
    {
        name: 'expires',
        type: 'number',
        example: '86400000',
        help: 'Milliseconds for which the upstream queue is kept after the link disconnects',
    },
    { name: 'message-ttl', type: 'number', example: '3600000', help: 'TTL of messages in the upstream queue, in milliseconds' },
    { name: 'prefetch-count', type: 'number', example: '1000', help: 'Maximum number of messages in flight' },
    { name: 'trust-user-id', type: 'boolean', help: 'Keeps the user_id property of forwarded messages' },
];

const VHOST = { label: 'Virtual host', sort: 'vhost', rank: 'least', cell: (row) => row.vhost };

export function open(page) {
    let links = null;
    let parameters = null;

    /** Returns the choice of rows for one action, which asks first. */
    const picking = (verb, past, noun, warning, pathOf) =>
        may('policymaker') && {
            label: (row) => row.name,
            actions: (chosen, clear) => {
                const object = chosen.length === 1 ? `${noun} ${chosen[0].name}` : `${chosen.length} ${noun}s`;
                const send = () => each(chosen, (row) => remove(pathOf(row)));
                const act = async () => {
                    if (!(await confirm(`${verb} ${object}?`, warning, verb, send))) return;
                    done(`${past} ${object}`);
                    clear();
                    page.reload();
                };
                return [button(verb, act, { kind: verb === 'Delete' ? 'small danger' : 'small' })];
            },
        };

    const linkList = wholeList({
        page,
        caption: 'Links',
        unit: ['link', 'links'],
        sort: 'name',
        isStacked: true,
        keyOf: (link) => link.id,
        columns: [
            VHOST,
            { label: 'Link', sort: 'name', isHead: true, class: 'clip', cell: (link) => link.name },
            { label: 'State', sort: 'status', cell: stateView },
            {
                label: 'Source',
                cell: (link) => [h('div', {}, link[`upstream_${link.type}`]), h('div', { class: 'muted' }, link.uri)],
            },
            { label: 'Forwarded', sort: 'forwarded', number: true, cell: (link) => count(link.forwarded) },
            { label: 'Rate', number: true, cell: (link) => rate(link.forwarded_details.rate) },
            { label: 'Node', sort: 'node', rank: 'least', cell: (link) => link.node },
        ],
        picking: picking('Restart', 'Restarted', 'link', 'Messages in flight are forwarded first.', (link) =>
            path('federation-links', 'vhost', link.vhost, link.id, link.node || 'none', 'restart'),
        ),
    });

    const upstreamList = wholeList({
        page,
        caption: 'Upstreams and upstream sets',
        unit: ['upstream', 'upstreams'],
        sort: 'name',
        isStacked: true,
        keyOf: (row) => JSON.stringify([row.vhost, row.component, row.name]),
        columns: [
            VHOST,
            { label: 'Name', sort: 'name', isHead: true, class: 'clip', cell: (row) => row.name },
            { label: 'Definition', cell: definitionView },
        ],
        picking: picking(
            'Delete',
            'Deleted',
            'upstream',
            'Deleting an upstream removes its links. For federated exchanges, the upstream queues and their messages are also deleted, unless resource-cleanup-mode is “never”.',
            (row) => path('parameters', row.component, row.vhost, row.name),
        ),
    });

    return {
        title: 'Federation',
        async load(signal) {
            const read = (...parts) => get(path(...parts, ...(settings.vhost ? [settings.vhost] : [])), undefined, { signal });
            const components = may('policymaker') ? [UPSTREAM, `${UPSTREAM}-set`] : [];
            const [found, ...lists] = await Promise.all([
                read('federation-links'),
                ...components.map((it) => read('parameters', it)),
            ]);
            links = found.map((link) => ({ ...link, name: `${link.type} ${link[link.type]} from ${link.upstream}` }));
            parameters = lists.flat();
        },
        view: () => [
            heading('Federation', {
                actions: may('policymaker') && button('Add an upstream', () => add(page), { kind: 'primary' }),
            }),
            h(
                'p',
                { class: 'muted' },
                'To federate exchanges or queues, add an upstream, and then add a policy whose federation-upstream key names that upstream.',
            ),
            linkList.view(links),
            may('policymaker') && [h('h2', {}, 'Upstreams'), upstreamList.view(parameters)],
        ],
    };
}

function stateView(link) {
    const name = link.status === 'running' && link.reason ? 'blocked' : link.status;
    return [state(name, COLORS[name]), link.reason && h('div', { class: 'muted' }, link.reason)];
}

function definitionView({ component, value }) {
    if (component !== UPSTREAM) return `set of ${value.map((member) => member.upstream).join(', ')}`;
    const { uri, ...options } = value;
    const text = Object.entries(options).map(([key, option]) => `${key}: ${option}`);
    return [h('div', {}, [uri].flat().join(' ')), h('div', { class: 'muted' }, text.join(', '))];
}

async function add(page) {
    const ok = await openDialog({
        title: 'Add an upstream',
        submit: 'Add',
        isWide: true,
        fields: [
            vhostField(),
            { name: 'name', label: 'Name', type: 'text', required: true },
            {
                name: 'uri',
                label: 'URIs',
                type: 'text',
                required: true,
                placeholder: 'amqp://user:password@host/vhost',
                help: 'For a cluster, enter the URIs of its nodes, separated by spaces',
            },
            { name: 'options', label: 'Options', type: 'pairs', known: OPTIONS, add: 'Add an option' },
        ],
        onSubmit(values) {
            const value = { uri: values.uri.trim().split(/\s+/), ...toObject(values.options) };
            return put(path('parameters', UPSTREAM, values.vhost, values.name), { value });
        },
    });
    if (!ok) return;
    done('Upstream saved');
    page.reload();
}
