// Buttons for those commands of findings that are safe: they delete no message of a durable queue.

import { h } from '../core/view.js';
import { get, path, post, put, remove } from '../core/api.js';
import { openDialog } from './dialog.js';
import { button } from './elements.js';
import { reportJob } from './message_jobs.js';
import { done } from './toast.js';

const declare = ({ vhost, queue, kind }) => ({
    label: 'Declare the queue',
    text: `Declares the durable queue “${queue}”.`,
    run: () => put(path('queues', vhost, queue), { durable: true, arguments: { 'x-queue-type': kind } }),
});

const bind = ({ vhost, source, destination, key }, type) => ({
    label: 'Add the binding',
    text: `Messages published to “${source}” with the routing key “${key}” will reach the ${type} “${destination}”.`,
    run: () => post(path('bindings', vhost, 'e', source, type[0], destination), { routing_key: key }),
});

export const undeliverableEndpoint = (group) =>
    path('undeliverable', group.vhost, group.at_least_once ? 'at-least-once' : 'messages');

async function retry({ vhost, source, reason }) {
    const groups = (await get(path('undeliverable', vhost))).filter((it) => it.source === source && it.reason === reason);
    for (const group of groups) {
        const filter = { source, reason, source_kind: group.source_kind };
        reportJob(await post(`${undeliverableEndpoint(group)}/retry`, { filter }));
    }
}

/** By the names in `advised_command.rs`. A job reports its own result. */
const REMEDIES = {
    DeclareQueue: declare,
    DeclareQueueOfType: declare,
    BindQueue: (step) => bind(step, 'queue'),
    BindExchange: (step) => bind(step, 'exchange'),
    Pause: ({ vhost, queue }) => ({
        label: 'Pause the queue',
        text: `The queue “${queue}” will still accept messages, but deliver none until you resume it.`,
        run: () => put(path('queues', vhost, queue, 'pause')),
    }),
    CloseConnection: ({ name }) => ({
        label: 'Close the connection',
        text: `Closes the connection ${name}. Its unacknowledged messages will be redelivered, and its temporary queues deleted.`,
        run: () => remove(path('connections', name)),
    }),
    Move: ({ vhost, queue, id, destination }) => ({
        label: 'Move the message aside',
        text: `Moves the message ${id} to “${destination}”.`,
        isJob: true,
        async run() {
            reportJob(
                await post(path('queues', vhost, queue, 'messages', 'move'), { ids: [id], destination_queue: destination }),
            );
        },
    }),
    Retry: (step) => ({
        label: 'Retry the messages',
        text: 'The broker tries again to deliver the messages to their target. Messages that fail again are kept.',
        isJob: true,
        run: () => retry(step),
    }),
};

/** Returns nothing unless all steps are safe. Clients have chosen the names, so a dialog shows them first. */
export function remedyButton(steps, page) {
    const remedies = steps.map((step) => REMEDIES[step.command]?.(step));
    if (remedies.length === 0 || !remedies.every(Boolean)) return null;
    const { label, isJob } = remedies.at(-1);
    async function onSubmit() {
        for (const { run } of remedies) await run();
        if (!isJob) done(`${label}: done`, 'The finding may take a moment to disappear.');
        page.reload();
    }
    const ask = () =>
        openDialog({ title: `${label}?`, text: remedies.map(({ text }) => text).join(' '), submit: 'Apply', onSubmit });
    return h('p', {}, button(label, ask, { kind: 'small primary' }));
}
