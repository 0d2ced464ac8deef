// The permissions of a user or virtual host.

import { h } from '../core/view.js';
import { path, put, remove } from '../core/api.js';
import { link } from '../core/router.js';
import { shared } from '../core/shared.js';
import { button, card } from './elements.js';
import { openDialog, confirm } from './dialog.js';
import { table } from './table.js';
import { done } from './toast.js';

const code = (label, field) => ({ label, cell: (row) => h('code', {}, row[field] === '' ? '(none)' : row[field]) });

const PATTERN_HELP =
    'Each permission is a regular expression for exchange and queue names: .* matches every name, and an empty pattern matches none.';

/** Either `user` or `vhost` is given; the first column shows the other one. */
export function permissionTable({ permissions, user, vhost, users, changed }) {
    const other = user ? 'vhost' : 'user';
    return card(
        'Permissions',
        { actions: button('Set permissions', () => grant({ user, vhost, users, changed }), { kind: 'small' }) },
        table({
            caption: 'Permissions',
            isStacked: true,
            rows: permissions,
            keyOf: (row) => row[other],
            columns: [
                {
                    label: user ? 'Virtual host' : 'User',
                    isHead: true,
                    class: 'clip',
                    cell: (row) => h('a', { href: link([user ? 'vhosts' : 'users', row[other]]) }, row[other]),
                },
                code('Configure', 'configure'),
                code('Write', 'write'),
                code('Read', 'read'),
                {
                    label: 'Action',
                    cell: (row) =>
                        h(
                            'span',
                            { class: 'row' },
                            button('Change', () => grant({ user: row.user, vhost: row.vhost, row, changed }), {
                                kind: 'small',
                                'aria-label': `Change the permissions of ${row.user} in ${row.vhost}`,
                            }),
                            button('Clear', () => clear(row, changed), {
                                kind: 'small danger',
                                'aria-label': `Clear the permissions of ${row.user} in ${row.vhost}`,
                            }),
                        ),
                },
            ],
            empty: user ? 'This user cannot access any virtual host' : 'No user has permissions for this virtual host',
        }),
    );
}

async function grant({ user, vhost, users, row, changed }) {
    const fields = [
        !vhost && { name: 'vhost', label: 'Virtual host', type: 'select', options: shared.vhosts },
        !user && { name: 'user', label: 'User', type: users ? 'select' : 'text', options: users, required: true },
        {
            name: 'configure',
            label: 'Configure',
            type: 'text',
            value: row?.configure ?? '.*',
            help: `Declare and delete. ${PATTERN_HELP}`,
        },
        { name: 'write', label: 'Write', type: 'text', value: row?.write ?? '.*', help: 'Publish to exchanges, and bind queues' },
        {
            name: 'read',
            label: 'Read',
            type: 'text',
            value: row?.read ?? '.*',
            help: 'Consume from queues, and bind to exchanges',
        },
    ];
    const ok = await openDialog({
        title: user ? `Permissions of ${user}${vhost ? ` in ${vhost}` : ''}` : `Permissions in ${vhost}`,
        fields: fields.filter(Boolean),
        submit: 'Set',
        onSubmit: (values) =>
            put(path('permissions', vhost ?? values.vhost, user ?? values.user), {
                configure: values.configure,
                write: values.write,
                read: values.read,
            }),
    });
    if (!ok) return;
    done('Permissions set');
    changed();
}

async function clear(row, changed) {
    if (
        !(await confirm(
            `Clear the permissions of ${row.user} in ${row.vhost}?`,
            'The user will no longer be able to access the virtual host.',
            'Clear',
            () => remove(path('permissions', row.vhost, row.user)),
        ))
    )
        return;
    done('Permissions cleared');
    changed();
}

export function topicPermissionTable({ permissions, user, vhost, users, changed }) {
    const other = user ? 'vhost' : 'user';
    return card(
        'Topic permissions',
        { actions: button('Set topic permissions', () => grantTopic({ user, vhost, users, changed }), { kind: 'small' }) },
        table({
            caption: 'Topic permissions',
            isStacked: true,
            rows: permissions,
            keyOf: (row) => `${row[other]} ${row.exchange}`,
            columns: [
                { label: user ? 'Virtual host' : 'User', isHead: true, class: 'clip', cell: (row) => row[other] },
                { label: 'Exchange', cell: (row) => row.exchange || '(default exchange)' },
                code('Write', 'write'),
                code('Read', 'read'),
                {
                    label: 'Action',
                    cell: (row) =>
                        button('Clear', () => clearTopic(row, changed), {
                            kind: 'small danger',
                            'aria-label': `Clear the topic permissions of ${row.user} on ${row.exchange}`,
                        }),
                },
            ],
            empty: 'No topic permissions are set, so all routing keys are allowed',
        }),
    );
}

async function grantTopic({ user, vhost, users, changed }) {
    const fields = [
        !vhost && { name: 'vhost', label: 'Virtual host', type: 'select', options: shared.vhosts },
        !user && { name: 'user', label: 'User', type: users ? 'select' : 'text', options: users, required: true },
        { name: 'exchange', label: 'Topic exchange', type: 'text', value: 'amq.topic', required: true },
        { name: 'write', label: 'Write', type: 'text', value: '.*', help: 'Routing keys allowed for publishing' },
        { name: 'read', label: 'Read', type: 'text', value: '.*', help: 'Routing keys allowed for bindings' },
    ];
    const ok = await openDialog({
        title: `Topic permissions ${user ? `of ${user}` : `in ${vhost}`}`,
        fields: fields.filter(Boolean),
        submit: 'Set',
        onSubmit: (values) =>
            put(path('topic-permissions', vhost ?? values.vhost, user ?? values.user), {
                exchange: values.exchange,
                write: values.write,
                read: values.read,
            }),
    });
    if (!ok) return;
    done('Topic permissions set');
    changed();
}

async function clearTopic(row, changed) {
    if (
        !(await confirm(
            `Clear the topic permissions of ${row.user} on ${row.exchange}?`,
            'The user can then use all routing keys with this exchange.',
            'Clear',
            () => remove(path('topic-permissions', row.vhost, row.user, row.exchange)),
        ))
    )
        return;
    done('Topic permissions cleared');
    changed();
}
