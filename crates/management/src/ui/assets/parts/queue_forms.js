// Forms to declare, change, purge and delete queues.

import { h } from '../core/view.js';
import { patch, path, put, remove } from '../core/api.js';
import { defaultVhost, shared } from '../core/shared.js';
import { count, plural } from '../core/format.js';
import { KEEP_OPEN, openDialog, confirm } from './dialog.js';
import { definitionList } from './elements.js';
import { fromObject, toObject } from './form.js';
import { alterableArguments, queueArguments, streamArguments } from './known_arguments.js';
import { done, failed } from './toast.js';

export const vhostField = () => ({
    name: 'vhost',
    label: 'Virtual host',
    type: 'select',
    options: shared.vhosts,
    value: defaultVhost(),
});

const TYPE_HELP = {
    classic: 'In a cluster, messages are replicated if the queue is durable',
    quorum: 'Always durable, and stores every message on disk',
    stream: 'Messages are replicated and kept after they are consumed. Limit retention with x-max-age or x-max-length-bytes.',
    default: 'Default queue type of the virtual host',
};

const isAlwaysDurable = ({ type }) => type === 'quorum' || type === 'stream';

/** Returns `{ vhost, name }` of the declared queue. */
export const declareQueue = () =>
    openDialog({
        title: 'Declare a queue',
        submit: 'Declare',
        isWide: true,
        fields: [
            vhostField(),
            { name: 'name', label: 'Name', type: 'text', required: true },
            {
                name: 'type',
                label: 'Type',
                type: 'select',
                options: [
                    ['default', 'Default'],
                    ['classic', 'Classic'],
                    ['quorum', 'Quorum'],
                    ['stream', 'Stream'],
                ],
                value: 'default',
                help: (type) => TYPE_HELP[type],
            },
            {
                name: 'durable',
                label: 'Durable',
                type: 'checkbox',
                value: true,
                help: 'The queue and its persistent messages survive a restart',
                when: (values) => !isAlwaysDurable(values),
            },
            {
                name: 'autoDelete',
                label: 'Auto-delete',
                type: 'checkbox',
                help: 'Deleted when its last consumer unsubscribes',
                when: (values) => !isAlwaysDurable(values),
            },
            {
                name: 'arguments',
                label: 'Arguments',
                type: 'pairs',
                known: ({ type }) => (type === 'stream' ? streamArguments() : queueArguments()),
                help: 'Type x- for suggestions. You can change most arguments later. To configure many queues at once, use a policy.',
            },
        ],
        async onSubmit(values) {
            const declared = toObject(values.arguments);
            if (values.type !== 'default') declared['x-queue-type'] = values.type;
            await put(path('queues', values.vhost, values.name), {
                durable: isAlwaysDurable(values) || values.durable,
                auto_delete: !isAlwaysDurable(values) && values.autoDelete,
                arguments: declared,
            });
            done(`Queue ${values.name} declared`);
            return { vhost: values.vhost, name: values.name };
        },
    });

/** Changes the arguments of a queue after a preview; returns whether it was done. */
export const alterQueue = ({ vhost, name, type, arguments: before }) =>
    openDialog({
        title: `Change the arguments of ${name}`,
        text: 'The queue keeps its messages and consumers. Clients can then declare the queue with either the new or the previous arguments.',
        submit: 'Preview',
        isWide: true,
        fields: [
            {
                name: 'arguments',
                label: 'Arguments',
                type: 'pairs',
                vhost,
                value: fromObject(before),
                known: alterableArguments(type),
                help: 'Type x- to see which arguments can be changed.',
            },
        ],
        async onSubmit(values) {
            const after = toObject(values.arguments);
            const changed = Object.keys({ ...before, ...after }).filter(
                (key) => JSON.stringify(before[key]) !== JSON.stringify(after[key]),
            );
            const body = { arguments: Object.fromEntries(changed.map((key) => [key, after[key] ?? null])) };
            const endpoint = path('queues', vhost, name);
            const effects = await patch(endpoint, body, { parameters: { dry_run: true } });
            if (effects.changes.length === 0) throw new Error('No argument has changed.');
            const isDone = await openDialog({
                title: `Change queue ${name}?`,
                text: effectsView(effects),
                submit: effects.loss ? 'Change and accept the loss' : 'Change',
                isDanger: Boolean(effects.loss),
                onSubmit: () => patch(endpoint, { ...body, discard_messages: Boolean(effects.loss) }),
            });
            if (!isDone) return KEEP_OPEN;
            done(`Queue ${name} changed`);
        },
    });

function effectsView({ changes, messages_expired: expired, messages_dropped: dropped, notes, loss }) {
    const shown = (given) => h('code', {}, given === null ? 'none' : JSON.stringify(given));
    return h(
        'div',
        { class: 'form' },
        definitionList(changes.map((it) => [it.argument, h('span', {}, shown(it.old), ' → ', shown(it.new))])),
        expired !== null &&
            h(
                'p',
                {},
                `Immediate effect: ${plural(expired, 'message')} will expire, and ${count(dropped)} will be dropped by a length limit.`,
            ),
        notes.map((note) => h('p', {}, note)),
        loss && h('p', { class: 'failure' }, loss),
    );
}

/** Lets a queue refuse its previous arguments, after a confirmation. */
export const forgetPreviousArguments = ({ vhost, name }) =>
    confirm(
        `Stop accepting the previous arguments of ${name}?`,
        'Clients that still declare the queue with the previous arguments will get error 406 (PRECONDITION_FAILED).',
        'Stop accepting',
        () => patch(path('queues', vhost, name), { forget_previous: true }),
    );

const names = (queues) => (queues.length === 1 ? `queue ${queues[0].name}` : plural(queues.length, 'queue'));
const listOf = (queues) =>
    queues.length > 1 &&
    h(
        'ul',
        { class: 'hint' },
        queues.slice(0, 10).map((queue) => h('li', {}, queue.name)),
        queues.length > 10 && h('li', {}, `and ${count(queues.length - 10)} more`),
    );
const sumOf = (queues, field) => queues.reduce((sum, queue) => sum + (queue[field] ?? 0), 0);

/** Purges queues after a confirmation; returns whether it was done. */
export function purgeQueues(queues) {
    const text = [
        h(
            'p',
            {},
            `This deletes ${plural(sumOf(queues, 'messages_ready'), 'ready message')}. Unacknowledged messages are not deleted.`,
        ),
        listOf(queues),
    ];
    return confirm(`Purge ${names(queues)}?`, text, 'Purge', () =>
        each(queues, (queue) => remove(path('queues', queue.vhost, queue.name, 'contents'))).then(() =>
            done(`Purged ${names(queues)}`),
        ),
    );
}

/** Deletes queues after a confirmation; returns whether it was done. */
export function deleteQueues(queues) {
    const consumers = sumOf(queues, 'consumers');
    const text = [
        h(
            'p',
            {},
            `This deletes ${plural(sumOf(queues, 'messages'), 'message')}`,
            consumers > 0 ? ` and cancels ${plural(consumers, 'consumer')}.` : '.',
        ),
        listOf(queues),
    ];
    return confirm(`Delete ${names(queues)}?`, text, 'Delete', () =>
        each(queues, (queue) => remove(path('queues', queue.vhost, queue.name))).then(() => done(`Deleted ${names(queues)}`)),
    );
}

const CONCURRENCY = 6;

/** Processes all items, a few at a time, and continues after errors. Throws only if all of them failed. */
export async function each(list, action) {
    const remaining = [...list];
    const failures = [];
    async function run() {
        for (let item = remaining.shift(); item; item = remaining.shift()) {
            try {
                await action(item);
            } catch (error) {
                failures.push([item, error]);
            }
        }
    }
    await Promise.all(Array.from({ length: CONCURRENCY }, run));
    if (failures.length === list.length) throw failures[0][1];
    for (const [item, error] of failures.slice(0, 3)) failed(item.name, error);
}
