// Draws connected exchanges and queues for the map of a virtual host.

import { h } from '../core/view.js';
import { link } from '../core/router.js';
import { arrange } from '../core/topology.js';
import { plural } from '../core/format.js';
import { shortened } from './graph.js';

const WIDTH = 152;
const HEIGHT = 42;
const GAP_X = 120;
const GAP_Y = 16;
const MARGIN = 8;
/** Vertical offset of edges that point to the left, so that they do not cover the opposite edge. */
const BACKWARD_OFFSET = 11;

export const EDGE_NAMES = { binding: 'Binding', 'dead-letter': 'Dead letters', alternate: 'Alternate exchange' };

const xOf = ({ column }) => MARGIN + column * (WIDTH + GAP_X);
const yOf = ({ row }) => MARGIN + HEIGHT / 2 + row * (HEIGHT + GAP_Y);
const nameOf = (node) => node.name || '(default exchange)';

/** The nodes in the set `marked` are highlighted. */
export function mapDiagram(nodes, vhost, marked) {
    const { cells, routes } = arrange(nodes);
    const largest = (of) => cells.reduce((max, cell) => Math.max(max, of(cell)), 0);
    return h(
        'svg',
        { width: largest(xOf) + WIDTH + MARGIN, height: largest(yOf) + HEIGHT / 2 + MARGIN, key: nodes[0].id },
        routes.map(edgeView),
        cells.map((cell) => cell.node && nodeView(cell, vhost, marked.has(cell.node))),
        routes.map(keyView),
    );
}

function nodeView(cell, vhost, isMarked) {
    const { id, kind, name, object } = cell.node;
    const [x, y] = [xOf(cell), yOf(cell)];
    const detail = !object ? 'does not exist' : kind === 'queue' ? plural(object.messages, 'message') : object.type;
    return h(
        object ? 'a' : 'g',
        {
            href: object && link([`${kind}s`, vhost, name || 'amq.default']),
            class: ['node', kind, isMarked && 'here', !object && 'missing'],
            key: id,
        },
        h('title', {}, `${kind} ${nameOf(cell.node)}: ${detail}`),
        h('rect', { x, y: y - HEIGHT / 2, width: WIDTH, height: HEIGHT, rx: kind === 'queue' ? 5 : HEIGHT / 2 }),
        h('text', { x: x + WIDTH / 2, y: y - 3 }, shortened(nameOf(cell.node), 19)),
        h('text', { class: 'sub', x: x + WIDTH / 2, y: y + 12 }, detail),
    );
}

const offsetOf = ({ edge, cells }) => (cells[0].node === edge.to ? BACKWARD_OFFSET : 0);

function edgeView(route) {
    const { edge, cells } = route;
    const offset = offsetOf(route);
    const y = (cell) => yOf(cell) + offset;
    const start = `M${xOf(cells[0]) + WIDTH},${y(cells[0])}`;
    const curve = (cell, at) =>
        `C${xOf(cell) - GAP_X / 2},${y(cells[at])} ${xOf(cell) - GAP_X / 2},${y(cell)} ${xOf(cell) - 8},${y(cell)}h${cell.node ? 8 : 8 + WIDTH}`;
    return h(
        'g',
        { class: ['route', edge.kind], role: 'img' },
        h('title', {}, `${EDGE_NAMES[edge.kind]}: ${nameOf(edge.from)} to ${nameOf(edge.to)}`),
        h('path', {
            class: 'edge',
            d: start + (edge.from === edge.to ? `c36,0 36,${-2 * offset} 0,${-2 * offset}` : cells.slice(1).map(curve).join('')),
        }),
        h('path', { class: 'tip-end', d: offset ? `${start}l8,-4v8z` : `M${xOf(cells.at(-1))},${y(cells.at(-1))}l-8,-4v8z` }),
    );
}

/** Writes the routing keys at the right end of an edge, or in the middle if other edges end there too. */
function keyView(route) {
    const keys = route.edge.keys.filter(Boolean);
    if (keys.length === 0) return null;
    const [before, last] = route.cells.slice(-2);
    const isShared = last.left.length > 1 || before === last;
    const x = xOf(before) + WIDTH + (isShared ? GAP_X / 2 : GAP_X - 8);
    const y = (isShared ? (yOf(before) + yOf(last)) / 2 : yOf(last)) + (offsetOf(route) ? BACKWARD_OFFSET + 13 : -6);
    return h(
        'text',
        { class: 'key', x, y, 'text-anchor': !isShared && 'end' },
        keys.length > 1 ? `${shortened(keys[0], 13)} +${keys.length - 1}` : shortened(keys[0], 17),
        h('title', {}, keys.join('\n')),
    );
}
