// Policies and operator policies.

import { h } from '../core/view.js';
import { get, path, put, remove } from '../core/api.js';
import { settings } from '../core/settings.js';
import { may } from '../core/session.js';
import { count } from '../core/format.js';
import { argumentTags, button, heading } from '../parts/elements.js';
import { KEEP_OPEN, openDialog, confirm } from '../parts/dialog.js';
import { findings } from '../parts/findings.js';
import { fromObject, toObject } from '../parts/form.js';
import { operatorPolicyKeys, policyKeys } from '../parts/known_arguments.js';
import { each, vhostField } from '../parts/queue_forms.js';
import { tabs } from '../parts/tabs.js';
import { done } from '../parts/toast.js';
import { wholeList } from '../parts/whole_list.js';

const NAMED_MAX = 5;

const KINDS = {
    policies: {
        singular: 'policy',
        plural: 'policies',
        keys: policyKeys,
        title: 'Policies',
        targets: [
            ['all', 'Queues and exchanges'],
            ['queues', 'Queues'],
            ['exchanges', 'Exchanges'],
            ['classic_queues', 'Classic queues'],
            ['quorum_queues', 'Quorum queues'],
            ['streams', 'Streams'],
        ],
    },
    'operator-policies': {
        singular: 'operator policy',
        plural: 'operator policies',
        keys: operatorPolicyKeys,
        title: 'Operator policies',
        targets: [
            ['queues', 'Queues'],
            ['classic_queues', 'Classic queues'],
            ['quorum_queues', 'Quorum queues'],
            ['streams', 'Streams'],
        ],
    },
};

export function open(page) {
    const lists = Object.fromEntries(Object.keys(KINDS).map((kind) => [kind, policyList(page, kind)]));
    const attention = findings(page, { type: 'policy' });
    const kindNow = () => (page.query.tab === 'operator' ? 'operator-policies' : 'policies');

    const add = () => edit(page, kindNow(), null);
    const mayChange = () => may(kindNow() === 'policies' ? 'policymaker' : 'administrator');

    return {
        title: 'Policies',
        load(signal) {
            attention.refresh(signal, settings.vhost);
            return lists[kindNow()].load(signal);
        },
        view: () => [
            heading('Policies', {
                actions:
                    mayChange() &&
                    button(`Add ${kindNow() === 'policies' ? 'a policy' : 'an operator policy'}`, add, { kind: 'primary' }),
            }),
            attention.view(),
            tabs(
                page,
                [
                    ['policies', 'Policies', lists.policies.view],
                    ['operator', 'Operator policies', lists['operator-policies'].view],
                ],
                'Kinds of policies',
            ),
        ],
    };
}

function policyList(page, kind) {
    const texts = KINDS[kind];
    const mayChange = may(kind === 'policies' ? 'policymaker' : 'administrator');
    let policies = null;

    const list = wholeList({
        page,
        caption: texts.title,
        unit: [texts.singular, texts.plural],
        sort: 'name',
        isStacked: true,
        keyOf: (policy) => JSON.stringify([policy.vhost, policy.name]),
        columns: [
            { label: 'Virtual host', sort: 'vhost', rank: 'least', cell: (policy) => policy.vhost },
            { label: 'Name', sort: 'name', isHead: true, class: 'clip', cell: (policy) => policy.name },
            { label: 'Pattern', sort: 'pattern', cell: (policy) => h('code', {}, policy.pattern) },
            { label: 'Applies to', sort: 'apply-to', cell: (policy) => policy['apply-to'] },
            { label: 'Definition', cell: (policy) => h('span', { class: 'tags' }, argumentTags(policy.definition)) },
            { label: 'Priority', sort: 'priority', number: true, cell: (policy) => count(policy.priority) },
            {
                label: 'Action',
                cell: (policy) =>
                    mayChange &&
                    button('Change', () => edit(page, kind, policy), { kind: 'small', 'aria-label': `Change ${policy.name}` }),
            },
        ],
        picking: mayChange && {
            label: (policy) => policy.name,
            actions: (chosen, clear) => button('Delete', () => drop(chosen, clear), { kind: 'small danger' }),
        },
    });

    async function drop(chosen, clear) {
        const policyText = chosen.length === 1 ? `${texts.singular} ${chosen[0].name}` : `${chosen.length} ${texts.plural}`;
        const ok = await confirm(
            `Delete ${policyText}?`,
            'The settings of a deleted policy no longer apply to the queues and exchanges that it matched.',
            'Delete',
            () =>
                each(chosen, (policy) => remove(path(kind, policy.vhost, policy.name))).then(() => done(`Deleted ${policyText}`)),
        );
        if (!ok) return;
        clear();
        page.reload();
    }

    return {
        async load(signal) {
            policies = await get(settings.vhost ? path(kind, settings.vhost) : kind, undefined, { signal });
        },
        view: () => list.view(policies),
    };
}

/** Shows the form for a new or existing policy. */
async function edit(page, kind, policy) {
    const texts = KINDS[kind];
    const fields = [
        !policy && vhostField(),
        !policy && { name: 'name', label: 'Name', type: 'text', required: true },
        {
            name: 'pattern',
            label: 'Pattern',
            type: 'text',
            required: true,
            value: policy?.pattern ?? '',
            placeholder: '^orders\\.',
            help: 'Regular expression that is matched against queue and exchange names',
        },
        { name: 'target', label: 'Applies to', type: 'select', options: texts.targets, value: policy?.['apply-to'] },
        {
            name: 'priority',
            label: 'Priority',
            type: 'number',
            value: String(policy?.priority ?? 0),
            help: 'If several policies match, only the one with the highest priority applies',
        },
        {
            name: 'definition',
            label: 'Definition',
            type: 'pairs',
            known: texts.keys,
            vhost: policy?.vhost,
            add: 'Add a key',
            value: policy ? fromObject(policy.definition) : [{ name: '', type: 'text', text: '' }],
        },
    ];
    const ok = await openDialog({
        title: policy
            ? `Change ${texts.singular} ${policy.name}`
            : `Add ${kind === 'policies' ? 'a policy' : 'an operator policy'}`,
        submit: policy ? 'Change' : 'Add',
        isWide: true,
        fields: fields.filter(Boolean),
        onSubmit: (values) =>
            save(kind, policy?.vhost ?? values.vhost, policy?.name ?? values.name, {
                pattern: values.pattern,
                'apply-to': values.target,
                priority: Number(values.priority || 0),
                definition: toObject(values.definition),
            }),
    });
    if (ok) page.reload();
}

/** Saves a policy after a dry run. Only one policy applies to an object, so a new one can silently remove its settings. */
async function save(kind, vhost, name, body) {
    const { singular } = KINDS[kind];
    const endpoint = path(kind, vhost, name);
    const effect = await put(endpoint, body, { parameters: { dry_run: true } });
    const send = () => put(endpoint, body);
    if (effect.warnings.length === 0) await send();
    else if (!(await confirm(`Save ${singular} ${name}?`, warningsView(effect), 'Save anyway', send))) return KEEP_OPEN;
    done(`Saved ${singular} ${name}`, `The policy applies to ${objectsText(effect)}.`);
}

const warningsView = (effect) =>
    h(
        'div',
        { class: 'form' },
        h(
            'ul',
            { class: 'warnings' },
            effect.warnings.map((warning) => h('li', {}, warning)),
        ),
        h('p', {}, `The policy would apply to ${objectsText(effect)}.`),
    );

/** Names the objects of a dry run, such as "queue a, queue b and 7 more". */
function objectsText({ count: total, objects }) {
    if (total === 0) return 'no queue or exchange at the moment';
    const names = objects.slice(0, NAMED_MAX).map(({ type, name }) => `${type} ${name || '(default)'}`);
    if (total > names.length) names.push(`${count(total - names.length)} more`);
    return new Intl.ListFormat('en-GB').format(names);
}
