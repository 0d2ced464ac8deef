// Shovels: their status, and a form for new ones.

import { h } from '../core/view.js';
import { get, path, put, remove } from '../core/api.js';
import { settings } from '../core/settings.js';
import { may } from '../core/session.js';
import { count, rate } from '../core/format.js';
import { button, heading, state } from '../parts/elements.js';
import { openDialog, confirm } from '../parts/dialog.js';
import { findings } from '../parts/findings.js';
import { toObject } from '../parts/form.js';
import { each, vhostField } from '../parts/queue_forms.js';
import { done } from '../parts/toast.js';
import { wholeList } from '../parts/whole_list.js';

const COLORS = { starting: 'warn', running: 'good', blocked: 'warn', terminated: 'bad' };

const OPTIONS = [
    {
        name: 'dest-drop-unroutable',
        type: 'boolean',
        help: 'Drops messages that the destination exchange cannot route, instead of leaving them in the source',
    },
    { name: 'src-prefetch-count', type: 'number', example: '1000', help: 'Maximum number of messages in flight' },
    {
        name: 'src-delete-after',
        type: 'text',
        example: 'queue-length',
        help: 'Deletes the shovel after this many messages, or after the initial backlog with queue-length',
    },
    { name: 'reconnect-delay', type: 'number', example: '1', help: 'Seconds before reconnecting; 0 disables reconnection' },
    { name: 'dest-add-forward-headers', type: 'boolean', help: 'Adds the x-shovelled header to each message' },
    {
        name: 'dest-on-demand',
        type: 'boolean',
        help: 'Moves messages only while the destination queue has consumers with spare capacity',
    },
];

export function open(page) {
    let shovels = null;
    const attention = findings(page, { type: 'shovel' });

    const list = wholeList({
        page,
        caption: 'Shovels',
        unit: ['shovel', 'shovels'],
        sort: 'name',
        isStacked: true,
        keyOf: (shovel) => JSON.stringify([shovel.vhost, shovel.name]),
        columns: [
            { label: 'Virtual host', sort: 'vhost', rank: 'least', cell: (shovel) => shovel.vhost },
            { label: 'Name', sort: 'name', isHead: true, class: 'clip', cell: (shovel) => shovel.name },
            { label: 'State', sort: 'state', cell: stateView },
            { label: 'Source', cell: (shovel) => endView(shovel, 'src') },
            { label: 'Destination', cell: (shovel) => endView(shovel, 'dest') },
            { label: 'Forwarded', sort: 'forwarded', number: true, cell: (shovel) => count(shovel.forwarded) },
            { label: 'Rate', number: true, cell: (shovel) => rate(shovel.forwarded_details.rate) },
            { label: 'Node', sort: 'node', rank: 'least', cell: (shovel) => shovel.node },
        ],
        picking: may('policymaker') && {
            label: (shovel) => shovel.name,
            actions: (chosen, clear) => [
                button('Restart', () => act(chosen, clear, ['Restart', 'Restarted'], 'restart'), { kind: 'small' }),
                button('Delete', () => act(chosen, clear, ['Delete', 'Deleted']), { kind: 'small danger' }),
            ],
        },
    });

    async function act(chosen, clear, [verb, past], ...suffix) {
        const object = chosen.length === 1 ? `shovel ${chosen[0].name}` : `${chosen.length} shovels`;
        const send = (shovel) => remove(path('shovels', 'vhost', shovel.vhost, shovel.name, ...suffix));
        if (!(await confirm(`${verb} ${object}?`, 'Messages in flight are forwarded first.', verb, () => each(chosen, send))))
            return;
        done(`${past} ${object}`);
        clear();
        page.reload();
    }

    return {
        title: 'Shovels',
        async load(signal) {
            attention.refresh(signal, settings.vhost);
            shovels = await get(settings.vhost ? path('shovels', settings.vhost) : 'shovels', undefined, { signal });
        },
        view: () => [
            heading('Shovels', { actions: may('policymaker') && button('Add a shovel', () => add(page), { kind: 'primary' }) }),
            attention.view(),
            list.view(shovels),
        ],
    };
}

function stateView(shovel) {
    const name = shovel.blocked_status === 'blocked' ? 'blocked' : shovel.state;
    return [state(name, COLORS[name]), shovel.reason && h('div', { class: 'muted' }, shovel.reason)];
}

function endView(shovel, end) {
    const [queue, exchange, key, uri] = ['queue', 'exchange', 'exchange_key', 'uri'].map((name) => shovel[`${end}_${name}`]);
    const target = queue ?? (exchange === undefined ? 'original exchange' : `exchange ${exchange || '(default)'}`);
    return [h('div', {}, key ? `${target}, key ${key}` : target), h('div', { class: 'muted' }, uri)];
}

function endFields(end, title) {
    const is = (kind) => (values) => values[end] === kind;
    return [
        {
            name: `${end}-uri`,
            label: `${title} URI`,
            type: 'text',
            placeholder: 'amqp://user:password@host/vhost',
            help: 'Leave empty to use the selected virtual host on this broker',
        },
        {
            name: end,
            label: `${title} type`,
            type: 'select',
            options: [
                ['queue', 'Queue'],
                ['exchange', 'Exchange'],
            ],
        },
        { name: `${end}-queue`, label: `${title} queue`, type: 'text', required: true, when: is('queue') },
        { name: `${end}-exchange`, label: `${title} exchange`, type: 'text', required: end === 'src', when: is('exchange') },
        { name: `${end}-exchange-key`, label: `${title} routing key`, type: 'text', when: is('exchange') },
    ];
}

async function add(page) {
    const ends = [...endFields('src', 'Source'), ...endFields('dest', 'Destination')];
    const ok = await openDialog({
        title: 'Add a shovel',
        submit: 'Add',
        isWide: true,
        fields: [
            vhostField(),
            { name: 'name', label: 'Name', type: 'text', required: true },
            ...ends,
            { name: 'options', label: 'Options', type: 'pairs', known: OPTIONS, add: 'Add an option' },
        ],
        onSubmit(values) {
            const here = `amqp:///${encodeURIComponent(values.vhost)}`;
            const filled = ends.filter((field) => field.type === 'text' && values[field.name] && (field.when?.(values) ?? true));
            const value = {
                'src-uri': here,
                'dest-uri': here,
                ...Object.fromEntries(filled.map(({ name }) => [name, values[name]])),
                ...toObject(values.options),
            };
            return put(path('parameters', 'shovel', values.vhost, values.name), { value });
        },
    });
    if (!ok) return;
    done('Shovel saved');
    page.reload();
}
