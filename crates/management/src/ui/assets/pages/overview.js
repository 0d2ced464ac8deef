// The overview: message rates, queue lengths and the state of the nodes.

import { h } from '../core/view.js';
import { get } from '../core/api.js';
import { link } from '../core/router.js';
import { shared } from '../core/shared.js';
import { may } from '../core/session.js';
import { historyOf, levelPoints, either, record, backlogOf } from '../core/samples.js';
import { bytes, count, duration, rate, short } from '../core/format.js';
import { card, heading, loading, meter, rangePicker, state, tag, tiles } from '../parts/elements.js';
import { chart } from '../parts/chart.js';
import { messageRates, queuedMessages, rateLine } from '../parts/charts.js';
import { findings } from '../parts/findings.js';
import { firstSteps, isUnused } from '../parts/first_steps.js';
import { topQueues } from '../parts/queue_lists.js';
import { table } from '../parts/table.js';

export function open(page) {
    let overview = null;
    let nodes = null;
    const attention = findings(page);
    const queues = topQueues(page, attention);

    async function load(signal) {
        attention.refresh(signal);
        queues.refresh(signal);
        const requests = [get('overview', historyOf('lengths', 'msg_rates'), { signal })];
        if (may('monitoring')) requests.push(get('nodes', historyOf('node_stats'), { signal }));
        [overview, nodes] = await Promise.all(requests);
        shared.overview = overview;
    }

    function view() {
        return [
            heading('Overview', { beside: attention.status(), actions: rangePicker(page) }),
            attention.view(),
            overview === null
                ? loading(page)
                : h(
                      'div',
                      { class: 'stack' },
                      nodes && alarms(nodes, attention),
                      figures(overview),
                      isUnused(overview) ? firstSteps(overview) : cards(overview, nodes, queues),
                      nodes && nodeTable(nodes),
                      listeners(overview),
                  ),
        ];
    }

    return { title: 'Overview', wantsOverview: true, load, view };
}

function cards(overview, nodes, queues) {
    const row = (key, charts) =>
        h(
            'div',
            { class: 'columns', key },
            charts.map((one) => h('div', { class: 'card', key: one.key }, one)),
        );
    return [
        row('messages', [messageRates(overview.message_stats, 'overview'), queuedMessages(overview.queue_totals, 'overview')]),
        queues.view(),
        row('clients', [objects(overview), churn(overview)]),
        nodes && row('resources', [memory(nodes), disk(nodes)]),
    ];
}

function figures({ queue_totals: totals = {}, message_stats: stats = {}, object_totals: objects = {} }) {
    const rateOf = (field) => rate(stats[`${field}_details`]?.rate ?? 0);
    return tiles([
        { name: 'Ready', text: short(backlogOf(totals).messages_ready), color: 2 },
        { name: 'Unacked', text: short(totals.messages_unacknowledged ?? 0), color: 3 },
        { name: 'Publish', text: rateOf('publish') },
        { name: 'Deliver', text: rateOf('deliver_get') },
        { name: 'Connections', text: short(objects.connections), href: link(['connections']) },
        { name: 'Channels', text: short(objects.channels), href: link(['channels']) },
        { name: 'Queues', text: short(objects.queues), href: link(['queues']) },
        { name: 'Consumers', text: short(objects.consumers) },
    ]);
}

/** Alarms come with the nodes, and so earlier than the findings that replace them. */
function alarms(nodes, { has }) {
    const all = nodes.flatMap((node) => [
        node.running === false && !has('node_down') && `${node.name} is down.`,
        node.mem_alarm && !has('resource_alarm') && `Memory alarm on ${node.name}: publishers are blocked.`,
        node.disk_free_alarm && !has('resource_alarm') && `Disk space alarm on ${node.name}: publishers are blocked.`,
        node.partitions?.length > 0 && `${node.name} cannot reach ${node.partitions.join(', ')}.`,
    ]);
    const texts = all.filter(Boolean);
    return (
        texts.length > 0 &&
        h(
            'div',
            { class: 'notice bad', role: 'alert', key: 'alarms' },
            h(
                'ul',
                {},
                texts.map((text) => h('li', {}, text)),
            ),
        )
    );
}

function objects({ object_totals: totals = {}, churn_rates: churned = {} }) {
    function line(kind, name, color) {
        const [created, closed] = ['created', 'closed'].map((event) => levelPoints(churned[`${kind}_${event}_details`]));
        const open = created.map(({ t, v }, at) => ({ t, v: Math.max(0, v - closed[at].v) }));
        const now = totals[`${kind}s`];
        return { name, color, points: either(open, record(`overview.${kind}s`, now)), now };
    }
    return chart({
        title: 'Connections',
        unit: 'count',
        series: [line('connection', 'Connections', 1), line('channel', 'Channels', 3)],
    });
}

const CHURN = [
    ['connection_created', 'Connections', 1],
    ['channel_created', 'Channels', 3],
    ['queue_declared', 'Queues', 4],
];

function churn({ churn_rates: rates = {} }) {
    return chart({
        title: 'Churn',
        unit: 'rate',
        series: CHURN.map(([field, name, color]) => rateLine(rates, field, name, color, 'overview.churn')),
    });
}

/** Draws one line per node, for as many nodes as there are colours. */
const nodeLines = (nodes, field) =>
    nodes.slice(0, 6).map((node, at) => ({
        name: node.name,
        color: at + 1,
        points: either(levelPoints(node[`${field}_details`]), record(`overview.${field}.${node.name}`, node[field])),
        now: node[field],
    }));

function memory(nodes) {
    return chart({
        title: 'Memory',
        unit: 'bytes',
        series: nodeLines(nodes, 'mem_used'),
        limit: { name: 'high watermark', value: nodes[0]?.mem_limit },
    });
}

function disk(nodes) {
    return chart({
        title: 'Free disk space',
        unit: 'bytes',
        series: nodeLines(nodes, 'disk_free'),
        limit: { name: 'limit', value: nodes[0]?.disk_free_limit },
    });
}

function nodeTable(nodes) {
    const ofLimit = (field, limit, format) => (node) => [
        format(node[field]),
        h('small', { class: 'muted' }, node[limit] ? ` of ${format(node[limit])}` : ''),
        meter(node[field], node[limit], node[field] > 0.9 * node[limit]),
    ];
    return card(
        'Nodes',
        {},
        table({
            caption: 'Nodes',
            rows: nodes,
            keyOf: (node) => node.name,
            columns: [
                {
                    label: 'Name',
                    isHead: true,
                    class: 'clip narrow',
                    cell: (node) => h('a', { href: link(['cluster', node.name]) }, node.name),
                },
                { label: 'State', cell: nodeState },
                { label: 'Uptime', cell: (node) => duration(node.uptime), class: 'nowrap', rank: 'least' },
                { label: 'Memory', cell: ofLimit('mem_used', 'mem_limit', bytes) },
                {
                    label: 'Free disk',
                    cell: (node) => [
                        bytes(node.disk_free),
                        h('small', { class: 'muted' }, node.disk_free_limit ? ` (limit ${bytes(node.disk_free_limit)})` : ''),
                    ],
                },
                { label: 'File descriptors', cell: ofLimit('fd_used', 'fd_total', count), rank: 'less' },
                { label: 'Sockets', cell: ofLimit('sockets_used', 'sockets_total', count), rank: 'least' },
            ],
        }),
    );
}

function nodeState(node) {
    if (node.running === false) return state('down', 'bad');
    return h(
        'span',
        { class: 'tags' },
        state(node.being_drained ? 'draining' : 'up', node.being_drained ? 'warn' : 'good'),
        node.mem_alarm && tag('memory alarm', 'bad'),
        node.disk_free_alarm && tag('disk alarm', 'bad'),
    );
}

function listeners({ listeners: list = [], product_name: product, product_version: version, rabbitmq_version: compatible }) {
    const sorted = [...list].sort((a, b) => a.port - b.port);
    return card(
        'Listeners',
        { beside: h('span', { class: 'muted' }, [product, version ?? compatible].filter(Boolean).join(' ')) },
        table({
            caption: 'Listeners',
            rows: sorted,
            keyOf: (one) => `${one.node} ${one.protocol} ${one.ip_address} ${one.port}`,
            columns: [
                { label: 'Protocol', isHead: true, cell: (one) => one.protocol },
                { label: 'Address', cell: (one) => one.ip_address, class: 'mono', rank: 'least' },
                { label: 'Port', number: true, cell: (one) => one.port },
                { label: 'Node', class: 'clip narrow', cell: (one) => one.node },
            ],
            empty: 'No listeners',
        }),
    );
}
