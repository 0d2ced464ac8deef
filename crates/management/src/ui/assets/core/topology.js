// The paths of messages in a virtual host as a directed graph, and its arrangement in columns.

/** Returns whether the URI of a shovel or an upstream names `vhost` on this broker. Such a URI has no host. */
function isHere(uri, vhost) {
    const [isLocal, name] = /^amqp:\/\/(?:[^/]*@)?(?:\/([^?]*))?(?:\?.*)?$/.exec(uri) ?? [];
    return Boolean(isLocal) && decodeURIComponent(name ?? '/') === vhost;
}

/**
 * Returns nodes `{ id, kind, name, object, uri, edges }` with edges `{ from, to, kind, keys }`. A missing target has no `object`,
 * and neither has a node in another virtual host or broker, which has a `uri` instead.
 */
export function topology({ vhost, exchanges, queues, bindings, policies, shovels, links }, labelOf) {
    const nodes = new Map();
    const edges = new Map();

    function node(kind, name, object, uri) {
        const id = JSON.stringify([kind, name, uri]);
        if (!nodes.has(id)) nodes.set(id, { id, kind, name, object, uri, edges: [] });
        return nodes.get(id);
    }

    const nodeAt = (uri, kind, name) => node(kind, name, undefined, isHere(uri, vhost) ? undefined : uri);

    function endOf(shovel, end) {
        const [uri, queue, exchange] = ['uri', 'queue', 'exchange'].map((name) => shovel[`${end}_${name}`]);
        if (queue !== undefined) return nodeAt(uri, 'queue', queue);
        // Without a destination, each message goes to the exchange to which it was first published.
        return exchange === undefined
            ? node('exchange', '(original exchange)', undefined, uri)
            : nodeAt(uri, 'exchange', exchange);
    }

    function connect(from, to, kind, key = '') {
        const id = JSON.stringify([from.id, to.id, kind]);
        if (!edges.has(id)) {
            edges.set(id, { from, to, kind, keys: [] });
            for (const end of new Set([from, to])) end.edges.push(edges.get(id));
        }
        edges.get(id).keys.push(key);
    }

    for (const exchange of exchanges) node('exchange', exchange.name, exchange);
    for (const queue of queues) node('queue', queue.name, queue);
    for (const binding of bindings) {
        if (binding.source !== '')
            connect(
                node('exchange', binding.source),
                node(binding.destination_type, binding.destination),
                'binding',
                labelOf(binding),
            );
    }
    for (const exchange of exchanges) {
        const target =
            exchange.arguments?.['alternate-exchange'] ??
            policies.find(({ name }) => name === exchange.policy)?.definition['alternate-exchange'];
        if (target !== undefined) connect(node('exchange', exchange.name), node('exchange', target), 'alternate');
    }
    for (const queue of queues) {
        const [target, key] = ['dead-letter-exchange', 'dead-letter-routing-key'].map(
            (name) => queue.arguments?.[`x-${name}`] ?? queue.effective_policy_definition?.[name],
        );
        // The default exchange routes to the queue that the key names.
        if (target === '' && key) connect(node('queue', queue.name), node('queue', key), 'dead-letter');
        else if (target !== undefined) connect(node('queue', queue.name), node('exchange', target), 'dead-letter', key);
    }
    for (const shovel of shovels) connect(endOf(shovel, 'src'), endOf(shovel, 'dest'), 'shovel', shovel.name);
    for (const { type, uri, upstream, ...link } of links)
        connect(nodeAt(uri, type, link[`upstream_${type}`]), node(type, link[type]), 'federation', upstream);
    const isBuiltIn = ({ kind, name }) => kind === 'exchange' && (name === '' || name.startsWith('amq.'));
    return [...nodes.values()].filter((one) => one.edges.length > 0 || !isBuiltIn(one));
}

/** Returns `start` and the nodes that can be reached from there, nearest first. `ends` are `to`, `from` or both. */
export function reachable(start, ...ends) {
    const found = new Set(start);
    for (const node of found) for (const edge of node.edges) for (const end of ends) found.add(edge[end]);
    return [...found];
}

/** Splits nodes into groups without edges between them. */
export function components(nodes) {
    const rest = new Set(nodes);
    const groups = [];
    for (const node of rest) groups.push(reachable([node], 'from', 'to').filter((one) => rest.delete(one)));
    return groups;
}

/** Returns a cell for each node, in columns such that all edges point to the right except those that close a cycle. */
function assignColumns(nodes, edges) {
    const visited = new Set();
    const order = [];
    const sourcesOf = (node) => edges.filter(({ to }) => to === node).map(({ from }) => from);

    function visit(node) {
        if (visited.has(node)) return;
        visited.add(node);
        for (const { from, to } of edges) if (from === node) visit(to);
        order.unshift(node);
    }

    [...nodes.filter((node) => sourcesOf(node).length === 0), ...nodes].forEach(visit);
    const cells = new Map();
    for (const node of order)
        cells.set(node, {
            node,
            column: 1 + Math.max(-1, ...sourcesOf(node).map((source) => cells.get(source)?.column ?? -1)),
            left: [],
        });
    return cells;
}

/**
 * Returns `cells` as `{ column, row, node? }` and `routes` as `{ edge, cells }` from left to right. An edge gets an empty cell
 * in each column that it crosses, so that no node hides it.
 */
export function arrange(nodes) {
    const included = new Set(nodes);
    const edges = nodes.flatMap((node) => node.edges.filter(({ from, to }) => from === node && included.has(to)));
    const cellOf = assignColumns(nodes, edges);
    const routes = edges.map((edge) => {
        const [first, last] = [cellOf.get(edge.from), cellOf.get(edge.to)].sort((a, b) => a.column - b.column);
        const cells = [first];
        for (let column = first.column + 1; column < last.column; column += 1) cells.push({ column, left: [cells.at(-1)] });
        if (last !== first) last.left.push(cells.at(-1));
        return { edge, cells: [...cells, last] };
    });
    const cells = [...nodes.map((node) => cellOf.get(node)), ...routes.flatMap((route) => route.cells.slice(1, -1))];
    const columns = [];
    for (const cell of cells) {
        columns[cell.column] ??= [];
        columns[cell.column].push(cell);
    }
    // A cell is as close as possible to its neighbours on the left, which avoids most crossings.
    const idealRow = ({ left }) => left.reduce((sum, { row }) => sum + row / left.length, 0);
    for (const column of columns) {
        let row = -1;
        for (const cell of column.sort((a, b) => idealRow(a) - idealRow(b))) {
            row = Math.max(row + 1, Math.floor(idealRow(cell)));
            cell.row = row;
        }
    }
    return { cells, routes };
}
