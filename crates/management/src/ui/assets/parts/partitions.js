// The partitions behind a hash exchange, with their leaders, workers and lag.

import { h } from '../core/view.js';
import { get, path } from '../core/api.js';
import { link } from '../core/router.js';
import { count } from '../core/format.js';
import { channelLink } from './client.js';
import { card, tag } from './elements.js';
import { isStream } from './stream.js';
import { countColumn, table } from './table.js';

/** Each partition needs a request of its own. */
const SHOWN_MAX = 64;
const PARALLEL_REQUESTS = 4;

export const isTopic = (exchange) => ['x-consistent-hash', 'x-modulus-hash'].includes(exchange.type);

const groupOf = (consumer) => consumer.arguments?.['x-stream-consumer-name'];

/** A queue has one row. A stream has one for each group of workers. */
async function rowsOf(vhost, name, signal) {
    const endpoint = path('queues', vhost, name);
    const queue = await get(endpoint, {}, { signal });
    const row = (group, lag) => {
        const consumers = (queue.consumer_details ?? []).filter((consumer) => !isStream(queue) || groupOf(consumer) === group);
        return { name, leader: queue.leader ?? queue.node, group, lag, consumers };
    };
    if (!isStream(queue)) return [row(undefined, queue.messages)];
    const offsets = await get(`${endpoint}/offsets`, {}, { signal });
    return offsets.length > 0 ? offsets.map((offset) => row(offset.name, offset.lag)) : [row()];
}

function workers({ consumers, lag }) {
    const active = consumers.filter((consumer) => consumer.active && consumer.channel_details?.name);
    if (active.length === 0) return tag('none', lag > 0 ? 'warn' : '');
    return active.length === 1 ? channelLink(active[0].channel_details) : `${count(active.length)} consumers`;
}

/** Returns `{ load(bindings, signal), view() }`. */
export function partitionList(vhost) {
    let rows = [];
    let total = 0;

    async function load(bindings, signal) {
        const queues = bindings.filter((binding) => binding.destination_type === 'queue');
        const names = [...new Set(queues.map((binding) => binding.destination))];
        const pending = names.sort((one, other) => one.localeCompare(other, 'en', { numeric: true })).slice(0, SHOWN_MAX);
        // One partition that is deleted, forbidden or without a leader must not hide the others.
        const loadOne = (name) => rowsOf(vhost, name, signal).catch(() => [{ name, consumers: [] }]);
        const loaded = [];
        while (pending.length > 0) loaded.push(...(await Promise.all(pending.splice(0, PARALLEL_REQUESTS).map(loadOne))));
        if (!signal?.aborted) [rows, total] = [loaded.flat(), names.length];
    }

    const columns = [
        {
            label: 'Partition',
            isHead: true,
            class: 'clip narrow',
            cell: ({ name }) => h('a', { href: link(['queues', vhost, name]) }, name),
        },
        { label: 'Leader', rank: 'least', cell: (row) => row.leader ?? '–' },
        { label: 'Group', class: 'clip narrow', when: (row) => row.group, cell: (row) => row.group ?? '–' },
        { label: 'Worker', class: 'clip', cell: workers },
        {
            label: 'Standby',
            rank: 'least',
            number: true,
            cell: (row) => count(row.consumers.filter((one) => !one.active).length),
        },
        countColumn('Lag', 'lag'),
    ];

    const view = () =>
        card(
            'Partitions',
            { beside: total > SHOWN_MAX && h('span', { class: 'hint' }, `Only the first ${SHOWN_MAX} partitions are shown`) },
            table({
                caption: 'Partitions',
                isStacked: true,
                columns,
                rows,
                keyOf: (row) => JSON.stringify([row.name, row.group]),
                empty: 'No queue is bound to this exchange',
            }),
        );

    return { load, view };
}
