// The limits of a user or virtual host.

import { h } from '../core/view.js';
import { path, put, remove } from '../core/api.js';
import { count } from '../core/format.js';
import { button, card } from './elements.js';
import { openDialog } from './dialog.js';
import { table } from './table.js';
import { attempt, done } from './toast.js';

const NAMES = {
    'max-connections': 'Maximum connections',
    'max-channels': 'Maximum channels',
    'max-queues': 'Maximum queues',
    'max-stored-bytes': 'Maximum stored bytes',
};

/** `kind` is `user-limits` or `vhost-limits`, `limits` the response of the API for `name`. */
export function limitTable({ kind, name, limits, changed }) {
    const values = limits?.[0]?.value ?? {};
    const names = ['max-connections', ...(kind === 'user-limits' ? ['max-channels'] : ['max-queues', 'max-stored-bytes'])];
    return card(
        'Limits',
        {},
        table({
            caption: 'Limits',
            rows: names,
            keyOf: (limit) => limit,
            columns: [
                { label: 'Limit', isHead: true, cell: (limit) => NAMES[limit] },
                {
                    label: 'Value',
                    cell: (limit) =>
                        values[limit] === undefined
                            ? h('span', { class: 'muted' }, 'no limit')
                            : values[limit] < 0
                              ? 'no limit'
                              : count(values[limit]),
                },
                {
                    label: 'Action',
                    cell: (limit) =>
                        h(
                            'span',
                            { class: 'row' },
                            button('Set', () => set(kind, name, limit, values[limit], changed), {
                                kind: 'small',
                                'aria-label': `Set ${NAMES[limit]}`,
                            }),
                            values[limit] !== undefined &&
                                button(
                                    'Clear',
                                    () =>
                                        attempt(
                                            'Clearing the limit',
                                            () => remove(path(kind, name, limit)),
                                            'Limit cleared',
                                        ).then(changed),
                                    { kind: 'small danger', 'aria-label': `Clear ${NAMES[limit]}` },
                                ),
                        ),
                },
            ],
        }),
    );
}

async function set(kind, name, limit, current, changed) {
    const ok = await openDialog({
        title: `${NAMES[limit]} of ${name}`,
        fields: [
            {
                name: 'value',
                label: NAMES[limit],
                type: 'number',
                required: true,
                value: current === undefined ? '' : String(current),
                help: 'Enter 0 to allow none, or a negative number for no limit',
            },
        ],
        submit: 'Set',
        onSubmit: (values) => put(path(kind, name, limit), { value: Number(values.value) }),
    });
    if (!ok) return;
    done('Limit set');
    changed();
}
