// The map of a virtual host: exchanges, queues, bindings, dead-letter paths, alternate exchanges, shovels and federation.

import { h } from '../core/view.js';
import { get, path } from '../core/api.js';
import { loadVhosts } from '../core/shared.js';
import { components, reachable, topology } from '../core/topology.js';
import { count } from '../core/format.js';
import { filterField, heading, loading, vhostOf, vhostPicker } from '../parts/elements.js';
import { labelOf } from '../parts/graph.js';
import { EDGE_NAMES, mapDiagram } from '../parts/map_diagram.js';

const NODES_MAX = 200;
/** Large virtual hosts are reloaded less often, because all their objects are needed. */
const RELOAD_MS_PER_OBJECT = 5;
const rateOf = (field) => `message_stats.${field}_details.rate`;
const COLUMNS = {
    exchanges: `name,type,arguments,policy,${rateOf('publish_in')},${rateOf('publish_out')}`,
    queues: `name,messages,delay_queue,flow.left.dead_lettered,arguments,effective_policy_definition,${rateOf('publish')},${rateOf('deliver_get')}`,
    bindings: 'source,destination,destination_type,routing_key,arguments',
    policies: 'name,definition',
    shovels: 'name,src_uri,src_queue,src_exchange,dest_uri,dest_queue,dest_exchange',
    'federation-links': 'type,uri,upstream,exchange,upstream_exchange,queue,upstream_queue',
};

/** Messages leave a delay queue as dead letters, which the broker only counts. Returns the counts for the next call. */
function addDelayRates(queues, before) {
    const counts = new Map();
    for (const queue of queues.filter((it) => it.delay_queue)) {
        const [now, last] = [{ at: Date.now(), left: queue.flow?.left?.dead_lettered ?? 0 }, before.get(queue.name)];
        if (last) queue.dueRate = Math.max(0, (1000 * (now.left - last.left)) / Math.max(1, now.at - last.at));
        counts.set(queue.name, now);
    }
    return counts;
}

export function open(page) {
    let map = null;

    async function load(signal) {
        await loadVhosts(signal);
        const vhost = vhostOf(page);
        if (map && map.vhost === vhost && Date.now() < map.reloadAt) return;
        const list = ([kind, columns]) => (vhost ? get(path(kind, vhost), { columns }, { signal }) : []);
        const [exchanges, queues, bindings, policies, shovels, links] = await Promise.all(Object.entries(COLUMNS).map(list));
        const deadLettered = addDelayRates(queues, map?.vhost === vhost ? map.deadLettered : new Map());
        const nodes = topology({ vhost, exchanges, queues, bindings, policies, shovels, links }, labelOf);
        map = { vhost, nodes, deadLettered, reloadAt: Date.now() + (nodes.length + bindings.length) * RELOAD_MS_PER_OBJECT };
    }

    function content() {
        const text = (page.query.name ?? '').toLowerCase();
        const matches = map.nodes.filter(({ name }) => name.toLowerCase().includes(text));
        if (matches.length === 0)
            return h('div', { class: 'empty' }, text ? 'No exchanges or queues match the filter' : 'No queues or bindings yet');
        const related = text
            ? [...new Set([...reachable(matches, 'from'), ...reachable(matches, 'to')])]
            : components(matches).flat();
        const shown = related.slice(0, NODES_MAX);
        const marked = new Set(text ? matches : []);
        const diagram = (nodes) => mapDiagram(nodes, map.vhost, marked);
        const connected = components(shown.filter(({ edges }) => edges.length > 0));
        const single = shown.filter(({ edges }) => edges.length === 0);
        return [
            shown.length < related.length &&
                h(
                    'div',
                    { class: 'bar warn', key: 'limit' },
                    `${NODES_MAX} of ${count(related.length)} exchanges and queues are shown. Use the filter to see others.`,
                ),
            connected.length > 0 &&
                h(
                    'div',
                    { class: 'graph map', role: 'region', 'aria-label': 'Message routes', tabindex: 0, key: 'paths' },
                    connected.map(diagram),
                ),
            single.length > 0 &&
                h(
                    'div',
                    { class: 'graph map single' },
                    h('h2', { class: 'hint' }, 'Without bindings'),
                    single.map((node) => diagram([node])),
                ),
        ];
    }

    const view = () => [
        heading('Map', { actions: legend() }),
        h(
            'section',
            { class: 'card', 'aria-label': 'Map' },
            h('div', { class: 'bar', role: 'search' }, filterField(page, 'Filter the map by name'), vhostPicker(page)),
            map && map.vhost === vhostOf(page) ? content() : loading(page),
        ),
    ];

    return { title: 'Map', load, view };
}

const legend = () =>
    h(
        'ul',
        { class: 'map-legend hint', 'aria-label': 'Legend' },
        Object.entries({ exchange: 'Exchange', queue: 'Queue', ...EDGE_NAMES }).map(([kind, text]) =>
            h('li', { class: ['check', kind] }, text),
        ),
    );
