// The list of users.

import { h } from '../core/view.js';
import { get, path, put, remove } from '../core/api.js';
import { go, link } from '../core/router.js';
import { plural } from '../core/format.js';
import { button, heading, tag } from '../parts/elements.js';
import { openDialog, confirm } from '../parts/dialog.js';
import { each } from '../parts/queue_forms.js';
import { done } from '../parts/toast.js';
import { wholeList } from '../parts/whole_list.js';

const TAGS = [
    ['administrator', 'administrator: full access'],
    ['monitoring', 'monitoring: read access to everything'],
    ['policymaker', 'policymaker: manages policies'],
    ['management', 'management: access to the user’s own virtual hosts'],
];
const TAG_NAMES = TAGS.map(([name]) => name);

/** Returns the tags, which are a list or a string, depending on the version. */
export const tagsOf = (user) =>
    (Array.isArray(user.tags) ? user.tags : String(user.tags ?? '').split(',')).map((one) => one.trim()).filter(Boolean);

export const userTags = (user) =>
    h(
        'span',
        { class: 'tags' },
        tagsOf(user).map((one) => tag(one, one === 'administrator' ? 'accent' : '')),
    );

export function open(page) {
    let users = null;

    const list = wholeList({
        page,
        caption: 'Users',
        unit: ['user', 'users'],
        sort: 'name',
        keyOf: (user) => user.name,
        columns: [
            {
                label: 'Name',
                sort: 'name',
                isHead: true,
                class: 'clip',
                cell: (user) => h('a', { href: link(['users', user.name]) }, user.name),
            },
            { label: 'Tags', cell: userTags },
            {
                label: 'Password',
                cell: (user) => (user.password_hash ? 'set' : tag('none', '', 'Cannot log in with a password')),
            },
            {
                label: 'Hash',
                rank: 'less',
                cell: (user) => (user.hashing_algorithm ?? '').replace('rabbit_password_hashing_', ''),
            },
        ],
        picking: {
            label: (user) => user.name,
            actions: (chosen, clear) => button('Delete', () => drop(chosen, clear), { kind: 'small danger' }),
        },
    });

    async function drop(chosen, clear) {
        if (!(await deleteUsers(chosen))) return;
        clear();
        page.reload();
    }

    async function add() {
        const name = await addUser();
        if (name) go(['users', name]);
    }

    return {
        title: 'Users',
        async load(signal) {
            users = await get('users', undefined, { signal });
        },
        view: () => [heading('Users', { actions: button('Add a user', add, { kind: 'primary' }) }), list.view(users)],
    };
}

export function deleteUsers(users) {
    const userText = users.length === 1 ? `user ${users[0].name}` : plural(users.length, 'user');
    return confirm(`Delete ${userText}?`, 'Their permissions are deleted and their connections are closed.', 'Delete', () =>
        each(users, (user) => remove(path('users', user.name))).then(() => done(`Deleted ${userText}`)),
    );
}

const passwordFields = [
    { name: 'password', label: 'Password', type: 'password', required: true, when: (values) => values.kind === 'password' },
    { name: 'again', label: 'Confirm password', type: 'password', required: true, when: (values) => values.kind === 'password' },
];

/** Returns the fields of the form. An existing `user` can keep the current password. */
export const userForm = (user) =>
    [
        !user && { name: 'name', label: 'User name', type: 'text', required: true },
        {
            name: 'kind',
            label: 'Login',
            type: 'select',
            options: [
                user && ['keep', 'Keep current'],
                ['password', 'Password'],
                ['none', 'No password: certificate or token only'],
            ].filter(Boolean),
        },
        ...passwordFields,
        {
            name: 'tags',
            label: 'Tags',
            type: 'checks',
            options: TAGS,
            value: user ? tagsOf(user).filter((one) => TAG_NAMES.includes(one)) : [],
        },
        {
            name: 'others',
            label: 'Other tags',
            type: 'text',
            value: user
                ? tagsOf(user)
                      .filter((one) => !TAG_NAMES.includes(one))
                      .join(', ')
                : '',
            help: 'Separated by commas',
        },
    ].filter(Boolean);

/** Returns the request body for the values of the form. */
export function userBody(values, user) {
    if (values.kind === 'password' && values.password !== values.again) throw new Error('The passwords do not match');
    const tags = [
        ...values.tags,
        ...values.others
            .split(',')
            .map((one) => one.trim())
            .filter(Boolean),
    ].join(',');
    if (values.kind === 'password') return { tags, password: values.password };
    return user && values.kind === 'keep'
        ? { tags, password_hash: user.password_hash ?? '', hashing_algorithm: user.hashing_algorithm }
        : { tags, password_hash: '' };
}

const addUser = () =>
    openDialog({
        title: 'Add a user',
        submit: 'Add',
        fields: userForm(),
        async onSubmit(values) {
            await put(path('users', values.name), userBody(values));
            done(`User ${values.name} added, with no permissions yet`);
            return values.name;
        },
    });
