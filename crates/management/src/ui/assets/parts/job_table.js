// The table of message jobs.

import { h } from '../core/view.js';
import { path, remove } from '../core/api.js';
import { link } from '../core/router.js';
import { count, date, duration, plural } from '../core/format.js';
import { button, meter, state, tag } from './elements.js';
import { jobResult } from './message_jobs.js';
import { table } from './table.js';
import { attempt } from './toast.js';

const KINDS = { running: 'warn', finished: 'good', cancelled: '', failed: 'bad' };

const hint = (content) => h('div', { class: 'hint' }, content);

const source = ({ vhost, queue, delayed_exchange: exchange }) =>
    queue === null
        ? [h('a', { href: link(['exchanges', vhost, exchange], { tab: 'delayed' }) }, exchange), hint('delayed messages')]
        : h('a', { href: link(['queues', vhost, queue], { tab: 'messages' }) }, queue);

export function jobTable(jobs, { isOfQueue = false, changed }) {
    const cancel = (job) =>
        attempt(`Cancelling job ${job.id}`, () => remove(path('jobs', job.id)), `Job ${job.id} cancelled`).then(changed);
    const cancelButton = (job) =>
        button('Cancel', () => cancel(job), { kind: 'small danger', 'aria-label': `Cancel job ${job.id}` });
    const columns = [
        {
            label: 'Result',
            isHead: true,
            class: 'clip',
            cell: (job) => [
                jobResult(job),
                ' ',
                job.dry_run && tag('dry run'),
                job.reason && hint(job.reason),
                h('div', { class: 'hint least' }, `Job ${job.id}`),
            ],
        },
        !isOfQueue && {
            label: 'Source',
            class: 'clip narrow',
            cell: (job) => [
                job.undeliverable ? h('a', { href: link(['undeliverable']) }, 'Undeliverable messages') : source(job),
                job.vhost !== '/' && hint(job.vhost),
            ],
        },
        {
            label: 'Scanned',
            rank: 'least',
            class: 'nowrap',
            cell: (job) => [
                `${count(job.scanned)} of ${count(job.total)}`,
                hint(`${count(job.matched)} matched`),
                job.state === 'running' && meter(job.scanned, job.total),
            ],
        },
        {
            label: 'Started',
            rank: 'less',
            class: 'clip',
            cell: (job) => [h('span', { class: 'nowrap' }, date(job.started_ms)), hint(`by ${job.user}`)],
        },
        {
            label: 'State',
            class: 'nowrap',
            cell: (job) => [
                state(job.state, KINDS[job.state]),
                hint(job.state === 'running' ? cancelButton(job) : `took ${duration(job.ended_ms - job.started_ms)}`),
            ],
        },
    ];
    return table({
        caption: `${plural(jobs.length, 'message job')}`,
        rows: jobs,
        keyOf: (job) => job.id,
        columns: columns.filter(Boolean),
        empty: 'No jobs. A job moves, copies or deletes messages. Start one from the Messages tab of a queue.',
    });
}
