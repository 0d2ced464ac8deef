// Tabs and warnings that only some queues have: offsets, message groups, tenants and producers.

import { h } from '../core/view.js';
import { get, path, remove } from '../core/api.js';
import { count, date, duration, plural, rate } from '../core/format.js';
import { confirm } from './dialog.js';
import { button, notice, tag, tiles } from './elements.js';
import { isStream, offsetList } from './stream.js';
import { countColumn, figure } from './table.js';
import { wholeList } from './whole_list.js';

const ROWS_MAX = 1000;
const RANGES_MAX = 5;

/** `queue()` returns the queue as it was last loaded. */
export function featureTabs(page, queue) {
    // A name is also the last segment of the API path. `figures` are fields of the statistics with their labels.
    const features = [
        { name: 'offsets', label: 'Offsets', stats: () => isStream(queue()), list: offsetList(page, queue) },
        {
            name: 'message-groups',
            label: 'Groups',
            stats: () => queue().message_groups,
            list: groupList(page),
            figures: { blocked: 'Blocked groups', parked: 'Parked messages' },
            order: 'parked messages',
        },
        {
            name: 'tenants',
            label: 'Tenants',
            stats: () => queue().tenants,
            list: tenantList(page),
            figures: { count: 'Tenants', shared_lanes: 'Shared lanes' },
            order: 'ready messages',
        },
        {
            name: 'producers',
            label: 'Producers',
            stats: () => queue().producers,
            list: producerList(page),
            figures: {
                count: 'Producers',
                missing: 'Missing',
                duplicates: 'Duplicates',
                invalid: 'Invalid headers',
                refused: 'Refused',
            },
            order: 'missing sequence numbers',
        },
    ];
    const present = () => features.filter((feature) => feature.stats());

    async function load(signal) {
        const feature = present().find(({ name }) => name === page.query.tab);
        if (feature)
            feature.rows = await get(path('queues', page.vhost, page.name, feature.name), { count: ROWS_MAX }, { signal });
    }

    const view = ({ stats, list, figures, order, rows = null }) => [
        figures && tiles(Object.entries(figures).map(([field, name]) => ({ name, text: count(stats()[field]) }))),
        order &&
            rows?.length === ROWS_MAX &&
            h('p', { class: 'hint' }, `Only the ${count(ROWS_MAX)} with the most ${order} are listed.`),
        list.view(rows),
    ];

    return { load, list: () => present().map((feature) => [feature.name, feature.label, () => view(feature)]) };
}

export const featureWarnings = ({ missed_messages: missed, message_groups: groups, producers, policy_problem: problem }) => [
    problem && notice('policy', problem),
    missed > 0 &&
        notice(
            'missed',
            `Named consumers have missed ${plural(missed, 'message')} that the retention limits deleted first. Raise the stream’s limits, or consume faster.`,
        ),
    groups?.stalled &&
        notice(
            'stalled_group',
            `The queue has stalled, because it has reached its limit of parked messages (messages that wait for an earlier message of their group).${groups.stalled_by === undefined ? '' : ` Group ${groups.stalled_by} has the most parked messages.`}`,
        ),
    producers?.missing > 0 &&
        notice(
            'sequence_gap',
            `${plural(producers.missing, 'sequence number is', 'sequence numbers are')} missing. See the Producers tab for details.`,
        ),
    producers?.refused > 0 &&
        notice(
            'refused',
            `${plural(producers.refused, 'message from a producer was', 'messages from producers were')} refused: ${producers.refused_reason}.`,
        ),
];

const nameColumn = (label, field, tags) => ({
    label,
    sort: field,
    isHead: true,
    class: 'clip narrow',
    cell: (row) => [
        row[field] || h('span', { class: 'muted' }, '(no name)'),
        ' ',
        tags && h('span', { class: 'tags' }, tags(row)),
    ],
});
const rateColumn = (label, field) => ({
    label,
    sort: field,
    number: true,
    rank: 'less',
    cell: (row) => figure(row[field], rate),
});

/** Keeps the order of the broker until the user sorts. Names can repeat, as the text "7" and the number 7 do. */
const listOf = (page, caption, unit, columns) =>
    wholeList({
        page,
        caption,
        unit: [unit, `${unit}s`],
        columns,
        sort: '',
        keyOf: (row, at) => row.name ?? at,
        nameOf: (row) => row[columns[0].sort],
    });

const groupList = (page) =>
    listOf(page, 'Message groups', 'group', [
        nameColumn('Group', 'group'),
        countColumn('Parked', 'parked'),
        { label: 'Consumer tag', rank: 'least', class: 'clip', cell: (group) => group.consumer_tag ?? '–' },
        { label: 'Unacked since', sort: 'unacked_since_ms', cell: (group) => date(group.unacked_since_ms) },
    ]);

const tenantList = (page) =>
    listOf(page, 'Tenants', 'tenant', [
        nameColumn('Tenant', 'tenant', (tenant) => [
            tenant.at_max_unacked &&
                tag('at its limit', 'warn', 'The tenant has reached its limit of unacknowledged messages (x-tenant-max-unacked)'),
            tenant.shares_lane &&
                tag(
                    'shared lane',
                    '',
                    'This tenant shares a lane (sub-queue) with other tenants, so its backlog is an upper bound and its rates include those tenants',
                ),
        ]),
        countColumn('Ready', 'ready'),
        countColumn('Unacked', 'unacked', 'least'),
        rateColumn('Incoming', 'publish_rate'),
        rateColumn('Deliver', 'deliver_rate'),
        {
            label: 'Oldest',
            sort: 'oldest_age_ms',
            number: true,
            cell: (tenant) => (tenant.ready > 0 ? duration(tenant.oldest_age_ms) : '–'),
        },
    ]);

const rangesText = (ranges) =>
    ranges
        .slice(0, RANGES_MAX)
        .map(([from, to]) => (from === to ? from : `${from}–${to}`))
        .join(', ') + (ranges.length > RANGES_MAX ? ', …' : '');

function producerList(page) {
    const forget = (name) =>
        confirm(
            `Forget producer ${name}?`,
            'The queue will forget this producer’s sequence numbers, and will no longer detect duplicates of its earlier messages.',
            'Forget',
            () => remove(path('queues', page.vhost, page.name, 'producers', name)),
        ).then(page.reload);
    return listOf(page, 'Producers', 'producer', [
        nameColumn(
            'Producer',
            'name',
            (producer) =>
                producer.connections > 1 &&
                tag(
                    'shared name',
                    'bad',
                    'Several connections use this producer name, so their messages may be dropped as duplicates',
                ),
        ),
        { label: 'Highest number', sort: 'highest', number: true, rank: 'least', cell: (producer) => producer.highest },
        countColumn('Received', 'received', 'less'),
        countColumn('Duplicates', 'duplicates', 'less'),
        {
            label: 'Missing',
            sort: 'missing_count',
            class: 'clip narrow',
            cell: (producer) => [
                figure(producer.missing_count, count),
                producer.missing_count > 0 && h('div', { class: 'hint' }, rangesText(producer.missing)),
            ],
        },
        { label: 'Last seen', sort: 'last_seen_ms', rank: 'less', cell: (producer) => date(producer.last_seen_ms) },
        {
            label: 'Actions',
            cell: ({ name }) =>
                button('Forget', () => forget(name), { kind: 'small danger', 'aria-label': `Forget producer ${name}` }),
        },
    ]);
}
