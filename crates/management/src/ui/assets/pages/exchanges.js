// The list of exchanges.

import { h } from '../core/view.js';
import { path, put, remove } from '../core/api.js';
import { go, link } from '../core/router.js';
import { shared } from '../core/shared.js';
import { settings } from '../core/settings.js';
import { rate } from '../core/format.js';
import { argumentTags, button, heading, tag } from '../parts/elements.js';
import { openDialog, confirm } from '../parts/dialog.js';
import { toObject } from '../parts/form.js';
import { exchangeArguments } from '../parts/known_arguments.js';
import { pagedList } from '../parts/list.js';
import { each, vhostField } from '../parts/queue_forms.js';
import { figure } from '../parts/table.js';
import { done } from '../parts/toast.js';

const perSecond = (label, field) => ({
    label,
    sort: `message_stats.${field}_details.rate`,
    number: true,
    rank: 'less',
    cell: (exchange) => figure(exchange.message_stats?.[`${field}_details`]?.rate ?? 0, rate),
});

const COLUMNS = [
    { label: 'Virtual host', sort: 'vhost', rank: 'least', cell: (exchange) => exchange.vhost },
    {
        label: 'Name',
        sort: 'name',
        isHead: true,
        class: 'clip',
        cell: (exchange) =>
            h(
                'a',
                { href: link(['exchanges', exchange.vhost, exchange.name || 'amq.default']) },
                exchange.name || '(default exchange)',
            ),
    },
    { label: 'Type', sort: 'type', cell: (exchange) => exchange.type },
    { label: 'Features', rank: 'less', cell: features },
    perSecond('Rate in', 'publish_in'),
    perSecond('Rate out', 'publish_out'),
];

export function features(exchange) {
    return h(
        'span',
        { class: 'tags' },
        exchange.durable === false && tag('transient', 'warn', 'Does not survive a restart'),
        exchange.auto_delete && tag('auto-delete', '', 'Deleted when its last binding is removed'),
        exchange.internal && tag('internal', '', 'Receives messages only from other exchanges, not from clients'),
        exchange.policy && tag(`policy ${exchange.policy}`, 'accent'),
        argumentTags(exchange.arguments),
    );
}

const isDeletable = (exchange) => exchange.name !== '' && !exchange.name.startsWith('amq.');

export function open(page) {
    const list = pagedList({
        page,
        endpoint: () => (settings.vhost ? path('exchanges', settings.vhost) : 'exchanges'),
        columns: COLUMNS,
        keyOf: (exchange) => JSON.stringify([exchange.vhost, exchange.name]),
        caption: 'Exchanges',
        unit: ['exchange', 'exchanges'],
        sort: 'own_first',
        picking: {
            label: (exchange) => exchange.name || 'the default exchange',
            actions: (chosen, clear) =>
                button('Delete', () => drop(chosen, clear), {
                    kind: 'small danger',
                    disabled: !chosen.every(isDeletable),
                    title: 'Predeclared exchanges cannot be deleted',
                }),
        },
    });

    async function drop(chosen, clear) {
        if (!(await deleteExchanges(chosen))) return;
        clear();
        page.reload();
    }

    async function declare() {
        const declared = await declareExchange();
        if (declared) go(['exchanges', declared.vhost, declared.name]);
    }

    return {
        title: 'Exchanges',
        load: list.load,
        view: () => [heading('Exchanges', { actions: button('Declare an exchange', declare, { kind: 'primary' }) }), list.view()],
    };
}

export function deleteExchanges(exchanges) {
    const names = exchanges.length === 1 ? `exchange ${exchanges[0].name}` : `${exchanges.length} exchanges`;
    return confirm(
        `Delete ${names}?`,
        'Deleting an exchange also deletes its bindings. Channels that publish to a deleted exchange will be closed.',
        'Delete',
        () =>
            each(exchanges, (exchange) => remove(path('exchanges', exchange.vhost, exchange.name))).then(() =>
                done(`Deleted ${names}`),
            ),
    );
}

const COMMON_TYPES = ['direct', 'topic', 'fanout', 'headers'];

function declareExchange() {
    const types = (shared.overview?.exchange_types ?? []).map((type) => type.name);
    const others = types.filter((type) => !COMMON_TYPES.includes(type)).sort();
    return openDialog({
        title: 'Declare an exchange',
        submit: 'Declare',
        isWide: true,
        fields: [
            vhostField(),
            { name: 'name', label: 'Name', type: 'text', required: true },
            {
                name: 'type',
                label: 'Type',
                type: 'select',
                options: [...COMMON_TYPES, ...others],
                help: (type) => TYPE_HELP[type],
            },
            { name: 'durable', label: 'Durable', type: 'checkbox', value: true, help: 'Survives a restart' },
            { name: 'autoDelete', label: 'Auto-delete', type: 'checkbox', help: 'Deleted when its last binding is removed' },
            {
                name: 'internal',
                label: 'Internal',
                type: 'checkbox',
                help: 'Receives messages only from other exchanges, not from clients',
            },
            { name: 'arguments', label: 'Arguments', type: 'pairs', known: exchangeArguments },
        ],
        async onSubmit(values) {
            await put(path('exchanges', values.vhost, values.name), {
                type: values.type,
                durable: values.durable,
                auto_delete: values.autoDelete,
                internal: values.internal,
                arguments: toObject(values.arguments),
            });
            done(`Exchange ${values.name} declared`);
            return { vhost: values.vhost, name: values.name };
        },
    });
}

const TYPE_HELP = {
    direct: 'Routes to queues whose binding key equals the routing key',
    topic: 'Routes to queues whose binding pattern matches the routing key',
    fanout: 'Routes to all bound queues',
    headers: 'Routes by the headers of the message',
    'x-delayed-message': 'Delays each message by the milliseconds in its x-delay header',
    'x-consistent-hash': 'Routes each message to one queue by a hash of its routing key; binding keys are weights',
    'x-modulus-hash': 'Routes each message to one queue by a hash modulo the number of queues',
    'x-random': 'Routes each message to a random queue',
    'x-local-random': 'Routes each message to a random queue, preferably on this node',
};
