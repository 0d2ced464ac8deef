// Forms to declare, purge and delete queues.

import { h } from '../core/view.js';
import { path, put, remove } from '../core/api.js';
import { defaultVhost, shared } from '../core/shared.js';
import { count, plural } from '../core/format.js';
import { openDialog, confirm } from './dialog.js';
import { toObject } from './form.js';
import { queueArguments, streamArguments } from './known_arguments.js';
import { done, failed } from './toast.js';

export const vhostField = () => ({
    name: 'vhost',
    label: 'Virtual host',
    type: 'select',
    options: shared.vhosts,
    value: defaultVhost(),
});

const TYPE_HELP = {
    classic: 'Messages are stored on one node',
    quorum: 'Messages are replicated to several nodes',
    stream: 'Messages are replicated and stay after they are consumed. Limit them with x-max-age or x-max-length-bytes.',
    default: 'Default queue type of the virtual host',
};

const isReplicated = ({ type }) => type === 'quorum' || type === 'stream';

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
                when: (values) => !isReplicated(values),
            },
            {
                name: 'autoDelete',
                label: 'Auto-delete',
                type: 'checkbox',
                help: 'Deleted with its last consumer',
                when: (values) => !isReplicated(values),
            },
            {
                name: 'arguments',
                label: 'Arguments',
                type: 'pairs',
                known: ({ type }) => (type === 'stream' ? streamArguments() : queueArguments()),
                help: 'Type x- for suggestions. Policies can set most arguments for many queues, and change them later.',
            },
        ],
        async onSubmit(values) {
            const declared = toObject(values.arguments);
            if (values.type !== 'default') declared['x-queue-type'] = values.type;
            await put(path('queues', values.vhost, values.name), {
                durable: isReplicated(values) || values.durable,
                auto_delete: !isReplicated(values) && values.autoDelete,
                arguments: declared,
            });
            done(`Queue ${values.name} declared`);
            return { vhost: values.vhost, name: values.name };
        },
    });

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
        h('p', {}, `This deletes ${plural(sumOf(queues, 'messages_ready'), 'ready message')}. Unacknowledged messages stay.`),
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
