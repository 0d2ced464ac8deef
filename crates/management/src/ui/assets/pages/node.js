// The page of a node: resource use and limits.

import { h } from '../core/view.js';
import { get, path } from '../core/api.js';
import { either, historyOf, levelPoints, record } from '../core/samples.js';
import { bytes, count, duration } from '../core/format.js';
import { card, definitionList, heading, loading, meter, rangePicker, state } from '../parts/elements.js';
import { chart } from '../parts/chart.js';
import { rateLine } from '../parts/charts.js';
import { findings } from '../parts/findings.js';
import { table } from '../parts/table.js';

export function open(page) {
    const { name } = page;
    let node = null;
    const attention = findings(page, { type: 'node', name });

    async function load(signal) {
        attention.refresh(signal);
        node = await get(path('nodes', name), { ...historyOf('node_stats'), memory: true }, { signal });
    }

    const level = (field, title, unit, limit) =>
        chart({
            title,
            unit,
            limit,
            series: [
                {
                    name: title,
                    color: 1,
                    points: either(levelPoints(node[`${field}_details`]), record(`node.${name}.${field}`, node[field])),
                    now: node[field],
                },
            ],
        });

    const view = () => [
        heading(name, {
            crumbs: [['Cluster', ['cluster']]],
            beside: node && (node.running === false ? state('down', 'bad') : state('up', 'good')),
            actions: rangePicker(page),
        }),
        attention.view(),
        node === null ? loading(page) : h('div', { class: 'stack' }, content()),
    ];

    const content = () => [
        (node.mem_alarm || node.disk_free_alarm) &&
            !attention.has('resource_alarm') &&
            h(
                'div',
                { class: 'notice bad', role: 'alert', key: 'alarms' },
                `${node.mem_alarm ? 'Memory' : 'Disk space'} alarm: publishers are blocked.`,
            ),
        h(
            'div',
            { class: 'columns' },
            [
                level('mem_used', 'Memory', 'bytes', { name: 'high watermark', value: node.mem_limit }),
                level('disk_free', 'Free disk space', 'bytes', { name: 'limit', value: node.disk_free_limit }),
                chart({
                    title: 'Written to disk',
                    unit: 'bytesRate',
                    series: [rateLine(node, 'io_write_bytes', 'Written', 1, `node.${name}`)],
                }),
                level('fd_used', 'File descriptors', 'count', { name: 'limit', value: node.fd_total }),
            ].map((one) => h('div', { class: 'card', key: one.key }, one)),
        ),
        h('div', { class: 'columns' }, card('Details', {}, h('div', { class: 'body' }, details())), memory()),
    ];

    const ofLimit = (field, limit, format) => [
        format(node[field]),
        node[limit] ? ` of ${format(node[limit])}` : '',
        meter(node[field], node[limit]),
    ];

    const details = () =>
        definitionList([
            ['Uptime', duration(node.uptime)],
            ['Memory', ...ofLimit('mem_used', 'mem_limit', bytes)],
            ['Free disk', `${bytes(node.disk_free)} (limit ${bytes(node.disk_free_limit)})`],
            ['File descriptors', ...ofLimit('fd_used', 'fd_total', count)],
            node.processors && ['Processors', count(node.processors)],
            node.rates_mode && ['Rates mode', node.rates_mode],
            node.os_pid && ['Process ID', node.os_pid],
            node.db_dir && ['Data directory', h('code', {}, node.db_dir)],
            node.log_files?.length > 0 && ['Logs', h('code', {}, node.log_files.join(' '))],
            node.config_files?.length > 0 && ['Configuration', h('code', {}, node.config_files.join(' '))],
        ]);

    function memory() {
        const parts = Object.entries(node.memory ?? {}).filter(([, size]) => typeof size === 'number' && size > 0);
        if (parts.length === 0) return null;
        const rows = parts.map(([part, size]) => ({ part: part.replaceAll('_', ' '), size })).sort((a, b) => b.size - a.size);
        return card(
            'Memory details',
            {},
            table({
                caption: 'Memory details',
                rows,
                keyOf: (row) => row.part,
                columns: [
                    { label: 'Category', isHead: true, cell: (row) => row.part },
                    { label: 'Size', number: true, cell: (row) => [bytes(row.size), meter(row.size, rows[0].size)] },
                ],
            }),
        );
    }

    return { title: name, load, view };
}
