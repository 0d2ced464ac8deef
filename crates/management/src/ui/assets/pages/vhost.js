// The page of a virtual host.

import { h } from '../core/view.js';
import { get, path, post, put, remove } from '../core/api.js';
import { go, link } from '../core/router.js';
import { may } from '../core/session.js';
import { historyOf } from '../core/samples.js';
import { button, card, definitionList, heading, loading, rangePicker, tag } from '../parts/elements.js';
import { messageRates, queuedMessages, traffic } from '../parts/charts.js';
import { limitTable } from '../parts/limits.js';
import { permissionTable, topicPermissionTable } from '../parts/permissions.js';
import { retainedMessages } from '../parts/retained.js';
import { attempt } from '../parts/toast.js';
import { deleteVhost, vhostState } from './vhosts.js';

export function open(page) {
    const { name } = page;
    const endpoint = path('vhosts', name);
    const isAdministrator = may('administrator');
    const retained = retainedMessages(page, name);
    let vhost = null;
    let rights = null;

    async function load(signal) {
        vhost = await get(endpoint, historyOf('lengths', 'msg_rates', 'data_rates'), { signal });
        await retained.load(signal);
        if (!isAdministrator) return;
        const paths = [`${endpoint}/permissions`, `${endpoint}/topic-permissions`, path('vhost-limits', name)].map((one) =>
            get(one, undefined, { signal }),
        );
        const [permissions, topics, limits, users] = await Promise.all([...paths, get('users', { columns: 'name' }, { signal })]);
        rights = { permissions, topics, limits, users: users.map((user) => user.name).sort() };
    }

    async function drop() {
        if (await deleteVhost(vhost)) go(['vhosts']);
    }

    const switchFirehose = () =>
        attempt(
            vhost.tracing ? 'Stopping the firehose' : 'Starting the firehose',
            () => put(endpoint, { ...metadataOf(vhost), tracing: !vhost.tracing }),
            vhost.tracing ? 'Firehose stopped' : 'Firehose started: messages are copied to amq.rabbitmq.trace',
        ).then(page.reload);

    const protect = () =>
        attempt(
            'Enabling deletion protection',
            () => post(`${endpoint}/deletion/protection`, {}),
            'Virtual host protected from deletion',
        ).then(page.reload);
    const unprotect = () =>
        attempt(
            'Removing deletion protection',
            () => remove(`${endpoint}/deletion/protection`),
            'Deletion protection removed',
        ).then(page.reload);
    const deletion = () =>
        vhost.protected_from_deletion
            ? [button('Unprotect', unprotect, { title: 'Allow deletion' })]
            : [
                  button('Protect', protect, { title: 'Prevent deletion until the protection is removed' }),
                  button('Delete', drop, { kind: 'danger' }),
              ];

    const actions = () => [
        rangePicker(page),
        h('a', { class: 'button', href: link(['map'], { vhost: name }) }, 'Map'),
        isAdministrator &&
            button(vhost.tracing ? 'Stop the firehose' : 'Start the firehose', switchFirehose, {
                title: 'Copy all published and delivered messages to amq.rabbitmq.trace',
            }),
        isAdministrator && deletion(),
    ];

    const view = () => [
        heading(name, {
            crumbs: [['Virtual hosts', ['vhosts']]],
            beside: [
                vhost?.tracing && tag('firehose', 'warn'),
                vhost?.protected_from_deletion && tag('protected', 'accent', 'Protected from deletion'),
            ],
            actions: vhost && actions(),
        }),
        vhost === null ? loading(page) : h('div', { class: 'stack' }, content()),
    ];

    const content = () => [
        h(
            'div',
            { class: 'columns' },
            [
                queuedMessages(vhost, `vhost.${name}`),
                messageRates(vhost.message_stats ?? {}, `vhost.${name}`),
                traffic(vhost, `vhost.${name}`),
            ].map((one) => h('div', { class: 'card', key: one.key }, one)),
            card('Details', {}, h('div', { class: 'body' }, details(vhost))),
        ),
        rights && [
            permissionTable({ permissions: rights.permissions, vhost: name, users: rights.users, changed: page.reload }),
            topicPermissionTable({ permissions: rights.topics, vhost: name, users: rights.users, changed: page.reload }),
            limitTable({ kind: 'vhost-limits', name, limits: rights.limits, changed: page.reload }),
        ],
        retained.view(),
    ];

    return { title: name, load, view };
}

const details = (vhost) =>
    definitionList([
        ['State', vhostState(vhost)],
        vhost.description && ['Description', vhost.description],
        vhost.default_queue_type && vhost.default_queue_type !== 'undefined' && ['Default queue type', vhost.default_queue_type],
        vhost.tags?.length > 0 && ['Tags', vhost.tags.join(', ')],
    ]);

/** The properties that an update must repeat, because it replaces all of them. */
const metadataOf = (vhost) => ({ description: vhost.description ?? '', tags: (vhost.tags ?? []).join(',') });
