// Starts message jobs and reports their results: delete, move, copy, release, retry, or redrive dead-lettered messages.

import { get, path, post } from '../core/api.js';
import { count, plural } from '../core/format.js';
import { openDialog } from './dialog.js';
import { done, failed } from './toast.js';

const FIRST_POLL_MS = 50;
const POLL_MS_MAX = 1000;

const TEXTS = {
    delete: {
        title: 'Delete messages',
        submit: 'Delete',
        text: 'Messages that a consumer currently holds are skipped, unless they have been requeued at least 10 times (twice, if you selected them).',
        ifDelayed: 'The messages will never be delivered.',
        ifUndeliverable: 'The messages will never be delivered.',
    },
    move: {
        title: 'Move messages',
        submit: 'Move',
        text: 'The messages are published to another queue or exchange, and removed from here once the destination has stored them.',
        ifDelayed: 'The messages are published to a queue or exchange immediately, skipping their remaining delay.',
    },
    copy: {
        title: 'Copy messages',
        submit: 'Copy',
        text: 'Copies are published to the destination, and the originals stay here.',
    },
    release: {
        title: 'Release messages',
        submit: 'Release',
        text: 'Messages that are waiting for a retry become ready immediately.',
        ifDelayed: 'The exchange routes the messages immediately, skipping their remaining delay.',
    },
    retry: {
        title: 'Retry messages',
        submit: 'Retry',
        text: 'The broker tries again to deliver the messages to their target. Messages that fail again stay here.',
    },
    redrive: {
        title: 'Redrive messages',
        submit: 'Redrive',
        text: 'Dead-lettered messages return to the queue or exchange they came from. Other messages stay in this queue.',
    },
};

const hasDestination = (kind) => (values) => values.to === kind;

const DESTINATION_FIELDS = [
    {
        name: 'to',
        label: 'To',
        type: 'select',
        options: [
            ['queue', 'A queue'],
            ['exchange', 'An exchange'],
        ],
    },
    { name: 'queue', label: 'Queue', type: 'text', required: true, suggest: () => 'queues', when: hasDestination('queue') },
    {
        name: 'exchange',
        label: 'Exchange',
        type: 'text',
        required: true,
        suggest: () => 'exchanges',
        when: hasDestination('exchange'),
    },
    {
        name: 'key',
        label: 'Routing key',
        type: 'text',
        help: 'Default: the original routing key of each message',
        when: hasDestination('exchange'),
    },
];
const REDRIVE_FIELDS = [
    {
        name: 'to',
        label: 'To',
        type: 'select',
        options: [
            ['queue', 'Original queue'],
            ['exchange', 'Original exchange'],
        ],
    },
];

const COMMON = [
    { name: 'dryRun', label: 'Dry run', type: 'checkbox', help: 'Only counts the matching messages' },
    { name: 'limit', label: 'Maximum messages', type: 'number', placeholder: 'No limit' },
    { name: 'rate', label: 'Maximum messages per second', type: 'number', placeholder: 'No limit' },
];

/** Shows the form of a job and starts it, for the messages in `ids`, or for all that match `filter` if there are none. Returns the job. */
export function startJob({ vhost, name, endpoint, isDelayed, isUndeliverable, action, ids, filter }) {
    const texts = TEXTS[action];
    const all = isDelayed ? 'All delayed messages' : action === 'release' ? 'All messages' : 'All ready messages';
    const selection =
        ids.length > 0
            ? `${plural(ids.length, 'selected message')}.`
            : Object.keys(filter).length > 0
              ? 'All matching messages.'
              : `${all} of ${name}.`;
    const destinationFields = { move: DESTINATION_FIELDS, copy: DESTINATION_FIELDS, redrive: REDRIVE_FIELDS }[action] ?? [];
    return openDialog({
        title: texts.title,
        text: `${selection} ${(isDelayed && texts.ifDelayed) || (isUndeliverable && texts.ifUndeliverable) || texts.text}`,
        fields: [...destinationFields.map((field) => ({ ...field, vhost })), ...COMMON],
        submit: texts.submit,
        isDanger: action === 'delete',
        onSubmit: (values) => post(`${endpoint}/${action}`, requestBody({ action, ids, filter, values })),
    });
}

/** Waits until a job has ended, even if another page is opened, and shows its result. */
export async function reportJob(started) {
    let job = started;
    const notice = setTimeout(() => done('The job continues in the background'), POLL_MS_MAX);
    for (let delayMs = FIRST_POLL_MS; job?.state === 'running'; delayMs = Math.min(2 * delayMs, POLL_MS_MAX)) {
        await new Promise((resolve) => setTimeout(resolve, delayMs));
        // After a logout or a network error, the result is only in the list of jobs.
        job = await get(path('jobs', job.id)).catch(() => null);
    }
    clearTimeout(notice);
    if (!job || job.state === 'cancelled') return;
    if (job.state === 'failed' || job.failed > 0)
        failed(`Job ${job.id}`, [jobResult(job), job.reason].filter(Boolean).join(': '));
    else done(jobResult(job));
}

const ORIGINS = { 'first-death-queue': 'the original queue', 'first-death-exchange': 'the original exchange' };

function destinationText(destination) {
    if (typeof destination === 'string') return ORIGINS[destination];
    const { queue, exchange, routing_key: key } = destination;
    return queue ?? `${exchange ? `exchange ${exchange}` : 'the default exchange'}${key ? ` with routing key ${key}` : ''}`;
}

/** Describes the work of a job so far, such as "50 messages moved to mail". */
export function jobResult(job) {
    const subject = job.dry_run ? `${plural(job.matched, 'message')} would be` : plural(job.done, 'message');
    const action = job.destination
        ? `${job.action === 'copy' ? 'copied' : 'moved'} to ${destinationText(job.destination)}`
        : ({ release: 'released', retry: 'retried' }[job.action] ?? 'deleted');
    const rest = [
        job.failed > 0 && `${count(job.failed)} failed`,
        job.in_delivery > 0 &&
            `${count(job.in_delivery)} skipped because a consumer holds ${job.in_delivery === 1 ? 'it' : 'them'}`,
    ];
    return [`${subject} ${action}`, ...rest].filter(Boolean).join(', ');
}

function requestBody({ action, ids, filter, values }) {
    const body = { dry_run: values.dryRun, ...(ids.length > 0 ? { ids } : { filter }) };
    if (values.limit) body.limit = Number(values.limit);
    if (values.rate) body.rate = Number(values.rate);
    if (action === 'redrive') body.to = values.to;
    if (action === 'move' || action === 'copy') {
        if (values.to === 'queue') body.destination_queue = values.queue;
        else Object.assign(body, { destination_exchange: values.exchange, ...(values.key ? { routing_key: values.key } : {}) });
    }
    return body;
}
