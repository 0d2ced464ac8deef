// The binding diagram: exchanges and queues in columns, with one edge for all bindings between two of them.

import { h } from '../core/view.js';
import { link } from '../core/router.js';

const WIDTH = 168;
const HEIGHT = 30;
const GAP_X = 220;
/** The part of the gap in which an edge bends. In the rest it runs level, below its routing key. */
const BEND_WIDTH = 56;
const GAP_Y = 14;
const MARGIN = 12;
const COLUMN_MAX = 40;

const idOf = (kind, name) => `${kind} ${name}`;

/**
 * Arranges exchanges and queues in columns around one exchange: its sources to the left, its destinations to the right, as far as
 * they are part of `bindings`.
 */
export function layOut(name, bindings) {
    const columnOf = new Map([[idOf('exchange', name), 0]]);
    const objects = new Map([[idOf('exchange', name), { kind: 'exchange', name }]]);
    const put = (kind, object, column) => {
        const id = idOf(kind, object);
        if (columnOf.has(id)) return false;
        columnOf.set(id, column);
        objects.set(id, { kind, name: object });
        return true;
    };
    let frontier = [name];
    for (let column = 1; frontier.length > 0 && column < 5; column += 1) {
        const next = [];
        for (const binding of bindings.filter((one) => frontier.includes(one.source))) {
            if (put(binding.destination_type, binding.destination, column) && binding.destination_type === 'exchange')
                next.push(binding.destination);
        }
        frontier = next;
    }
    for (const binding of bindings)
        if (binding.destination_type === 'exchange' && binding.destination === name) put('exchange', binding.source, -1);
    return { columns: columnsOf(columnOf, objects), edges: edgesOf(columnOf, bindings) };
}

function columnsOf(columnOf, objects) {
    const columns = new Map();
    for (const [id, column] of columnOf) {
        if (!columns.has(column)) columns.set(column, []);
        columns.get(column).push({ id, ...objects.get(id) });
    }
    const sorted = [...columns]
        .sort(([a], [b]) => a - b)
        .map(([, list]) => list.sort((a, b) => a.kind.localeCompare(b.kind) || a.name.localeCompare(b.name)));
    return sorted.map((list) => ({ shown: list.slice(0, COLUMN_MAX), hidden: Math.max(0, list.length - COLUMN_MAX) }));
}

function edgesOf(columnOf, bindings) {
    const edges = new Map();
    for (const binding of bindings) {
        const [from, to] = [idOf('exchange', binding.source), idOf(binding.destination_type, binding.destination)];
        if (!columnOf.has(from) || !columnOf.has(to)) continue;
        const key = `${from}>${to}`;
        if (!edges.has(key)) edges.set(key, { from, to, keys: [] });
        edges.get(key).keys.push(labelOf(binding));
    }
    return [...edges.values()];
}

export function labelOf({ routing_key: key, arguments: given = {} }) {
    const texts = Object.entries(given).map(
        ([name, value]) => `${name}=${typeof value === 'object' ? JSON.stringify(value) : value}`,
    );
    return texts.length > 0 ? texts.join(' ') : key;
}

export const shortened = (text, max) =>
    text.length <= max ? text : `${text.slice(0, Math.ceil(max / 2) - 1)}…${text.slice(-Math.floor(max / 2))}`;

export function graph({ vhost, name, title, bindings }) {
    const { columns, edges } = layOut(name, bindings);
    const rowCountMax = Math.max(...columns.map((column) => column.shown.length + (column.hidden ? 1 : 0)));
    const height = rowCountMax * (HEIGHT + GAP_Y) - GAP_Y + 2 * MARGIN;
    const width = columns.length * WIDTH + (columns.length - 1) * GAP_X + 2 * MARGIN;
    const positions = new Map();
    const nodes = columns.map((column, at) => {
        const x = MARGIN + at * (WIDTH + GAP_X);
        const rowCount = column.shown.length + (column.hidden ? 1 : 0);
        const top = (height - (rowCount * (HEIGHT + GAP_Y) - GAP_Y)) / 2;
        return [
            column.shown.map((object, row) => {
                const y = top + row * (HEIGHT + GAP_Y);
                positions.set(object.id, { x, y: y + HEIGHT / 2 });
                return node(object, x, y, vhost, object.kind === 'exchange' && object.name === name, title);
            }),
            column.hidden > 0 &&
                h(
                    'text',
                    { class: 'sub', x: x + 8, y: top + (rowCount - 1) * (HEIGHT + GAP_Y) + 18 },
                    `${column.hidden} more in the tables`,
                ),
        ];
    });
    const visibleEdges = edges.filter((edge) => positions.has(edge.from) && positions.has(edge.to));
    // Edges that end at the same object have their keys at their start, where they are still apart.
    const isJoined = (edge) => visibleEdges.some((other) => other !== edge && other.to === edge.to);
    const each = (view) =>
        visibleEdges.map((edge) => view(positions.get(edge.from), positions.get(edge.to), isJoined(edge), edge.keys));
    return h(
        'div',
        { class: 'graph', role: 'region', 'aria-label': 'Binding diagram; the tables contain the same information', tabindex: 0 },
        h(
            'svg',
            { width, height, viewBox: `0 0 ${width} ${height}`, role: 'group', 'aria-label': `Bindings around ${title}` },
            each(curve),
            nodes,
            each(label),
        ),
    );
}

function node(object, x, y, vhost, isHere, title) {
    const isExchange = object.kind === 'exchange';
    const shown = isExchange && object.name === '' ? '(default exchange)' : isHere ? title : object.name;
    return h(
        'a',
        {
            href: link([isExchange ? 'exchanges' : 'queues', vhost, object.name || 'amq.default']),
            class: ['node', object.kind, isHere && 'here'],
            key: object.id,
        },
        h('title', {}, `${object.kind} ${shown}`),
        h('rect', { x, y, width: WIDTH, height: HEIGHT, rx: isExchange ? HEIGHT / 2 : 5 }),
        h('text', { x: x + WIDTH / 2, y: y + HEIGHT / 2 + 4, 'text-anchor': 'middle' }, shortened(shown, 22)),
    );
}

function curve(from, to, isJoined) {
    const [x1, x2] = [from.x + WIDTH, to.x - 6];
    // Edges to an earlier column or to the same object are drawn around the outside.
    const [a, b] = x2 <= x1 ? [x1, x2] : isJoined ? [x2 - BEND_WIDTH, x2] : [x1, x1 + BEND_WIDTH];
    const bend = x2 > x1 ? BEND_WIDTH / 2 : 60;
    return [
        h('path', { class: 'edge', d: `M${x1},${from.y}H${a}C${a + bend},${from.y} ${b - bend},${to.y} ${b},${to.y}H${x2}` }),
        h('path', { class: 'tip-end', d: `M${x2 + 6},${to.y}l-8,-4v8z` }),
    ];
}

function label(from, to, isJoined, keys) {
    const position = isJoined ? { x: from.x + WIDTH + 8, y: from.y - 5 } : { x: to.x - 14, y: to.y - 5, 'text-anchor': 'end' };
    const text =
        keys[0] === '' && keys.length === 1
            ? ''
            : `${shortened(keys[0] || '(no key)', keys.length > 1 ? 18 : 22)}${keys.length > 1 ? ` +${keys.length - 1}` : ''}`;
    return text !== '' && h('text', { class: 'key', ...position }, text, h('title', {}, keys.join('\n')));
}
