// Draws connected exchanges and queues for the map of a virtual host.
//
// The space between two columns has two parts. Edges bend in the first, and run level in the second, where their routing
// keys are written. Each key has its own lane there, so that it covers neither another key nor an edge:
//
//     ( shop )──╮ order.paid  ┌──────────┐
//               ╰────────────▶│ shipping │
//                 order.#     │          │
//     ( eu   )───────────────▶└──────────┘

import { h } from '../core/view.js';
import { link } from '../core/router.js';
import { arrange } from '../core/topology.js';
import { plural, rate } from '../core/format.js';
import { shortened } from './graph.js';

const WIDTH = 164;
const HEIGHT = 56;
const BEND_WIDTH = 64;
const GAP_Y = 14;
const MARGIN = 8;
const LANE_HEIGHT = 20;
/** Width of a character of a routing key, in the monospaced font. */
const CHARACTER_WIDTH = 6.7;
/** Distance between a routing key and its node, which leaves room for the arrow. */
const KEY_INSET = 14;
/** Vertical offset at which edges that point to the left end, so that they do not cover those that begin there. */
const BACKWARD_OFFSET = 12;

export const EDGE_NAMES = {
    binding: 'Binding',
    'dead-letter': 'Dead letters',
    alternate: 'Alternate exchange',
    shovel: 'Shovel',
    federation: 'Federation',
};

const nameOf = (node) => node.name || '(default exchange)';
const isBackward = ({ edge, cells }) => cells[0].node === edge.to;

/** The nodes in the set `marked` are highlighted. */
export function mapDiagram(nodes, vhost, marked) {
    const { cells, routes } = arrange(nodes);
    assignLanes(routes);
    place(cells);
    const largest = (of) => cells.reduce((max, cell) => Math.max(max, of(cell)), 0) + MARGIN;
    return h(
        'svg',
        { width: largest(({ x }) => x + WIDTH), height: largest(({ y, height }) => y + height / 2), key: nodes[0].id },
        routes.map(edgeView),
        cells.map((cell) => cell.node && nodeView(cell, vhost, marked.has(cell.node))),
        cells.map((cell) => cell.lanes?.map((lane) => keyView(cell, lane))),
    );
}

/** Gives each route a `lane` at the left side of its last cell. Routes of the same kind and keys share one. */
function assignLanes(routes) {
    for (const route of routes.toSorted((a, b) => a.cells.at(-2).row - b.cells.at(-2).row)) {
        const { edge } = route;
        const keys = edge.keys.filter(Boolean);
        const isLoop = edge.from === edge.to;
        const id = JSON.stringify([edge.kind, isBackward(route), isLoop, keys]);
        const text = keys.length > 1 ? `${shortened(keys[0], 18)} +${keys.length - 1}` : shortened(keys[0] ?? '', 22);
        const cell = route.cells.at(-1);
        cell.lanes ??= [];
        if (!cell.lanes.some((lane) => lane.id === id)) cell.lanes.push({ id, keys, text, inset: KEY_INSET * (isLoop ? 2 : 1) });
        route.lane = cell.lanes.find((lane) => lane.id === id);
    }
}

/** Sets the left edge `x`, the middle `y` and the `height` of each cell, and `laneX`, where the lanes of its column begin. */
function place(cells) {
    let laneX = MARGIN;
    for (let at = 0; cells.some(({ column }) => column === at); at += 1) {
        const column = cells.filter((cell) => cell.column === at).sort((a, b) => a.row - b.row);
        const widths = column.flatMap(({ lanes = [] }) => lanes.map(({ text, inset }) => text.length * CHARACTER_WIDTH + inset));
        const x = laneX + Math.ceil(Math.max(0, ...widths));
        let bottom = MARGIN - GAP_Y;
        for (const cell of column) {
            const { lanes = [] } = cell;
            const height = Math.max(HEIGHT, (lanes.length + 0.5) * LANE_HEIGHT);
            bottom = Math.max(bottom + GAP_Y, MARGIN + cell.row * (HEIGHT + GAP_Y)) + height;
            Object.assign(cell, { x, y: bottom - height / 2, height, laneX });
            for (const [index, lane] of lanes.entries()) lane.y = cell.y + (index - (lanes.length - 1) / 2) * LANE_HEIGHT;
        }
        laneX = x + WIDTH + BEND_WIDTH;
    }
}

function ratesOf({ kind, object }) {
    const fields = kind === 'queue' ? ['publish', 'deliver_get'] : ['publish_in', 'publish_out'];
    const [incoming, delivered] = fields.map((field) => object.message_stats?.[`${field}_details`]?.rate ?? 0);
    const outgoing = object.dueRate ?? delivered;
    return incoming + outgoing > 0 && `${rate(incoming)} in · ${rate(outgoing)} out`;
}

function lengthOf({ messages, delay_queue: isDelayQueue }) {
    return messages === undefined ? 'length unknown' : plural(messages, isDelayQueue ? 'delayed message' : 'message');
}

function nodeView({ node, x, y, height }, vhost, isMarked) {
    const { id, kind, name, object, uri } = node;
    const detail = uri ?? (!object ? 'does not exist' : kind === 'queue' ? lengthOf(object) : object.type);
    const rates = object && ratesOf(node);
    const line = (offset, text, style) => h('text', { class: style, x: x + WIDTH / 2, y: y + offset - (rates ? 7 : 0) }, text);
    return h(
        object ? 'a' : 'g',
        {
            href: object && link([`${kind}s`, vhost, name || 'amq.default']),
            class: ['node', kind, isMarked && 'here', !object && (uri ? 'remote' : 'missing')],
            key: id,
        },
        h('title', {}, `${kind} ${nameOf(node)}: ${detail}${rates ? `, ${rates}` : ''}`),
        h('rect', { x, y: y - height / 2, width: WIDTH, height, rx: kind === 'queue' ? 5 : 22 }),
        line(-3, shortened(nameOf(node), 20)),
        line(12, shortened(detail, 26), 'sub'),
        rates && line(26, rates, 'sub rates'),
    );
}

function edgeView(route) {
    const { edge, cells, lane } = route;
    const [first, last] = [cells[0], cells.at(-1)];
    const yAt = (cell) => (cell === last ? lane.y : cell.y + (cell === first && isBackward(route) ? BACKWARD_OFFSET : 0));
    const start = `M${first.x + WIDTH},${yAt(first)}`;
    const step = (cell, at) => {
        const middle = cell.laneX - BEND_WIDTH / 2;
        return `C${middle},${yAt(cells[at])} ${middle},${yAt(cell)} ${cell.laneX},${yAt(cell)}H${cell.x + (cell.node ? 0 : WIDTH)}`;
    };
    const isLoop = first === last;
    return h(
        'g',
        { class: ['route', edge.kind], role: 'img' },
        h('title', {}, `${EDGE_NAMES[edge.kind]}: ${nameOf(edge.from)} to ${nameOf(edge.to)}`),
        h('path', {
            class: 'edge',
            d: isLoop ? `M${last.x},${lane.y - 12}h-16a6,6 0 0 0 0,12h16` : start + cells.slice(1).map(step).join(''),
        }),
        h('path', { class: 'tip-end', d: isBackward(route) && !isLoop ? `${start}l8,-4v8z` : `M${last.x},${lane.y}l-8,-4v8z` }),
    );
}

const keyView = ({ x }, { text, keys, inset, y }) =>
    text !== '' &&
    h('text', { class: 'key', x: x - inset, y: y - 5, 'text-anchor': 'end' }, text, h('title', {}, keys.join('\n')));
