// The cluster: nodes and Raft groups with their leaders, replicas and lag.

import { h } from '../core/view.js';
import { get, path, post } from '../core/api.js';
import { link } from '../core/router.js';
import { may } from '../core/session.js';
import { bytes, count, duration, plural } from '../core/format.js';
import { button, card, heading, loading, meter, state, tag, tiles } from '../parts/elements.js';
import { openDialog, confirm } from '../parts/dialog.js';
import { figure, table } from '../parts/table.js';
import { attempt } from '../parts/toast.js';

export function open(page) {
    let nodes = null;
    let cluster = null;
    const isAdministrator = may('administrator');

    async function load(signal) {
        // Other brokers do not have this path.
        const groups = get('cluster/status', undefined, { signal }).catch((error) =>
            error.status === 404 ? null : Promise.reject(error),
        );
        [nodes, cluster] = await Promise.all([get('nodes', undefined, { signal }), groups]);
    }

    const send = (action, name, body, success) =>
        attempt(action, () => post(path('cluster', name), body), success).then(page.reload);
    const act = {
        rebalance: () => send('Rebalancing leaders', 'rebalance', {}, 'Leaders are being rebalanced'),
        async drain({ name, is_draining }) {
            const body = { node: name, on: !is_draining };
            if (is_draining) return send(`Ending the drain of ${name}`, 'drain', body, `Node ${name} accepts clients again`);
            const text = 'The node will hand over its leaders, refuse new connections and gradually close existing ones.';
            if (await confirm(`Drain ${name}?`, text, 'Drain', () => post('cluster/drain', body))) page.reload();
        },
        async leave(node) {
            const text = 'The node’s replicas will be moved to other nodes, and then the node will stop.';
            if (
                await confirm(`Remove ${node.name} from the cluster?`, text, 'Remove', () =>
                    post('cluster/leave', { node: node.name }),
                )
            )
                page.reload();
        },
        async forget(node) {
            const text =
                'Forget a node only if it is permanently lost. Data stored only on this node will be lost, and the node can never rejoin with its old data directory.';
            if (await confirm(`Forget ${node.name}?`, text, 'Forget', () => post('cluster/forget', { node: node.name })))
                page.reload();
        },
        async transfer(group) {
            const options = group.members
                .filter((member) => member.node !== group.leader && member.is_voter)
                .map((member) => nameOf(cluster, member.node));
            const ok = await openDialog({
                title: `Transfer leadership of group ${group.group}`,
                submit: 'Transfer',
                fields: [{ name: 'node', label: 'Leader', type: 'select', options }],
                onSubmit: ({ node }) => post('cluster/transfer', { group: group.group, node }),
            });
            if (ok) page.reload();
        },
    };

    const view = () => [
        heading('Cluster', {
            actions: isAdministrator && cluster?.groups?.length > 0 && button('Rebalance leaders', act.rebalance),
        }),
        nodes === null
            ? loading(page)
            : h(
                  'div',
                  { class: 'stack' },
                  cluster && summary(cluster),
                  nodeCard(nodes, cluster, isAdministrator && act),
                  cluster?.groups?.length > 0 && [lagCard(cluster), groupCard(cluster, isAdministrator && act)],
              ),
    ];

    return { title: 'Cluster', load, view };
}

const nameOf = (cluster, number) => cluster.nodes.find((node) => node.node === number)?.name ?? String(number);
const lagOf = (group) => Math.max(0, ...group.members.map((member) => member.lag_entries));

function summary(cluster) {
    const up = cluster.nodes.filter((node) => node.is_up).length;
    const groups = cluster.groups;
    const members = groups.flatMap((group) => group.members);
    const inSync = members.filter((member) => member.is_in_sync).length;
    const leaderless = groups.filter((group) => !group.leader).length;
    return tiles([
        { name: 'Nodes up', text: count(up), more: `of ${count(cluster.nodes.length)}` },
        { name: 'Raft groups', text: count(groups.length), more: leaderless > 0 && `${count(leaderless)} without a leader` },
        { name: 'Replicas in sync', text: count(inSync), more: `of ${count(members.length)}` },
        { name: 'Largest lag', text: count(Math.max(0, ...groups.map(lagOf))), more: 'log entries' },
        { name: 'Replicas per group', text: count(cluster.replicas) },
    ]);
}

function nodeStateView(node, status) {
    if (status?.is_leaving) return state('leaving', 'warn');
    if (node?.running === false || status?.is_up === false) return state('down', 'bad');
    if (status?.is_draining || node?.being_drained) return state('draining', 'warn');
    if (status?.has_slow_disk) return state('slow disk', 'warn');
    return state('up', 'good');
}

function nodeCard(nodes, cluster, act) {
    const statusOf = (node) =>
        cluster?.nodes?.find((status) => status.name === node.name || node.name.endsWith(`@${status.name}`));
    const rows = nodes.map((node) => ({ node, status: statusOf(node), name: node.name }));
    // The cluster status also contains nodes that are down.
    for (const status of cluster?.nodes ?? [])
        if (!rows.some((row) => row.status === status)) rows.push({ node: null, status, name: status.name });
    const columns = [
        {
            label: 'Name',
            isHead: true,
            class: 'clip',
            cell: ({ node, name }) => (node ? h('a', { href: link(['cluster', name]) }, name) : name),
        },
        {
            label: 'State',
            cell: ({ node, status }) =>
                h(
                    'span',
                    { class: 'tags' },
                    nodeStateView(node, status),
                    node?.mem_alarm && tag('memory alarm', 'bad'),
                    node?.disk_free_alarm && tag('disk alarm', 'bad'),
                ),
        },
        cluster?.nodes?.some((status) => status.zone) && {
            label: 'Zone',
            rank: 'less',
            cell: ({ status }) => status?.zone || '–',
        },
        cluster && { label: 'Address', rank: 'less', class: 'mono', cell: ({ status }) => status?.address || '–' },
        cluster && { label: 'Leaders', number: true, cell: ({ status }) => figure(status?.leaders, count) },
        cluster && { label: 'Replicas', number: true, cell: ({ status }) => figure(status?.replicas, count) },
        {
            label: 'Memory',
            rank: 'less',
            cell: ({ node }) => node && [bytes(node.mem_used), meter(node.mem_used, node.mem_limit, node.mem_alarm)],
        },
        { label: 'Free disk', rank: 'least', cell: ({ node }) => node && bytes(node.disk_free) },
        { label: 'Uptime', rank: 'least', class: 'nowrap', cell: ({ node }) => duration(node?.uptime) },
        { label: 'Version', rank: 'least', cell: ({ status }) => status?.version || '–' },
        act && cluster && { label: 'Action', cell: ({ status }) => status && nodeActions(status, cluster, act) },
    ];
    return card(
        'Nodes',
        {},
        table({ caption: 'Nodes', isStacked: true, rows, keyOf: (row) => row.name, columns: columns.filter(Boolean) }),
    );
}

function nodeActions(status, cluster, act) {
    if (cluster.nodes.length < 2) return null;
    return h(
        'span',
        { class: 'row' },
        status.is_up &&
            button(status.is_draining ? 'End drain' : 'Drain', () => act.drain(status), {
                kind: 'small',
                'aria-label': `${status.is_draining ? 'End drain' : 'Drain'} ${status.name}`,
                title: 'A drained node leads no Raft groups and accepts no clients',
            }),
        status.is_up &&
            !status.is_leaving &&
            button('Remove', () => act.leave(status), { kind: 'small danger', 'aria-label': `Remove ${status.name}` }),
        !status.is_up &&
            button('Forget', () => act.forget(status), { kind: 'small danger', 'aria-label': `Forget ${status.name}` }),
    );
}

/** Shows the replicas of each node as small squares, so that lagging ones are visible at a glance. */
function lagCard(cluster) {
    const rows = cluster.nodes.map((node) => ({
        node,
        replicas: cluster.groups
            .map((group) => ({ group, member: group.members.find((member) => member.node === node.node) }))
            .filter(({ member }) => member),
    }));
    return card(
        'Replicas per node',
        {
            beside: h(
                'span',
                { class: 'row hint' },
                key('leader', 'leader'),
                key('good', 'in sync'),
                key('warn', 'behind'),
                key('bad', 'node down'),
            ),
        },
        h(
            'div',
            { class: 'body stack' },
            rows.map(({ node, replicas }) =>
                h(
                    'div',
                    { class: 'replicas', key: node.node },
                    h('strong', {}, node.name),
                    h('span', { class: 'quiet' }, summaryOf(node, replicas)),
                    h(
                        'span',
                        { class: 'squares', 'aria-hidden': 'true' },
                        replicas.map(({ group, member }) =>
                            h('span', {
                                class: ['square', colorOf(node, group, member)],
                                key: group.group,
                                title: `group ${group.group}: ${memberState(node, group, member)}`,
                            }),
                        ),
                    ),
                ),
            ),
        ),
    );
}

const key = (kind, text) => h('span', { class: 'check' }, h('span', { class: ['square', kind] }), text);

const colorOf = (node, group, member) =>
    !node.is_up ? 'bad' : group.leader === node.node ? 'leader' : member.is_in_sync ? 'good' : 'warn';

function memberState(node, group, member) {
    if (group.leader === node.node) return 'leader';
    if (member.is_receiving_snapshot) return 'receiving snapshot';
    return member.is_in_sync ? 'in sync' : `behind by ${count(member.lag_entries)} entries, ${bytes(member.lag_bytes)}`;
}

function summaryOf(node, replicas) {
    const behind = replicas.filter(({ group, member }) => group.leader !== node.node && !member.is_in_sync).length;
    return `${plural(replicas.length, 'replica')}, ${plural(replicas.filter(({ group }) => group.leader === node.node).length, 'leader')}, ${count(behind)} behind`;
}

function groupCard(cluster, act) {
    const columns = [
        { label: 'Group', isHead: true, cell: (group) => (group.group === 0 ? '0 (metadata)' : String(group.group)) },
        { label: 'Leader', cell: (group) => (group.leader ? nameOf(cluster, group.leader) : tag('none', 'bad')) },
        { label: 'Queues', number: true, cell: (group) => (group.group === 0 ? '–' : figure(group.queues, count)) },
        {
            label: 'Members',
            cell: (group) =>
                h(
                    'span',
                    { class: 'tags' },
                    group.members.map((member) => memberTag(cluster, group, member)),
                ),
        },
        { label: 'Lag', number: true, cell: (group) => figure(lagOf(group), (lag) => plural(lag, 'entry', 'entries')) },
        {
            label: 'Lag in bytes',
            number: true,
            rank: 'less',
            cell: (group) => figure(Math.max(0, ...group.members.map((member) => member.lag_bytes)), bytes),
        },
        { label: 'Term', number: true, rank: 'least', cell: (group) => count(group.term) },
        act && {
            label: 'Action',
            rank: 'least',
            cell: (group) =>
                group.members.filter((member) => member.is_voter).length > 1 &&
                button('Transfer', () => act.transfer(group), {
                    kind: 'small',
                    'aria-label': `Transfer leadership of group ${group.group}`,
                }),
        },
    ];
    return card(
        'Raft groups',
        { beside: h('span', { class: 'hint' }, 'Each group replicates its queues to all of its members') },
        table({
            caption: 'Raft groups',
            isStacked: true,
            rows: cluster.groups,
            keyOf: (group) => group.group,
            columns: columns.filter(Boolean),
        }),
    );
}

function memberTag(cluster, group, member) {
    const name = nameOf(cluster, member.node);
    if (member.is_receiving_snapshot) return tag(`${name}, receiving snapshot`, 'warn');
    if (!member.is_voter) return tag(`${name}, new`, 'warn');
    if (member.node === group.leader) return tag(`${name}, leader`, 'accent');
    return tag(
        member.is_in_sync ? name : `${name}, behind`,
        member.is_in_sync ? 'good' : 'bad',
        memberState({ node: member.node }, group, member),
    );
}
