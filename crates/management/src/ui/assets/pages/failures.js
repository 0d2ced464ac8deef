// The record of what has gone wrong for clients. It answers the question "why was my connection closed?"

import { h } from '../core/view.js';
import { brokerTimeMs, get } from '../core/api.js';
import { settings } from '../core/settings.js';
import { date, duration } from '../core/format.js';
import { heading, tag } from '../parts/elements.js';
import { findings } from '../parts/findings.js';
import { countColumn } from '../parts/table.js';
import { wholeList } from '../parts/whole_list.js';

const HELP = 'Refused logins, refused publishes, and channel and connection errors in the last 24 hours';

const hint = (...parts) => h('div', { class: 'hint' }, parts.filter(Boolean).join(' · '));
const ago = (ms) => h('span', { title: date(ms) }, `${duration(Math.max(1000, brokerTimeMs() - ms))} ago`);
const objectText = ({ object }) => object && `${object.type} ${object.name || '(default)'}`;
const identityOf = (row) => [
    row.reason,
    row.detail,
    objectText(row),
    row.user_provided_name,
    row.user,
    row.peer_host,
    row.vhost,
    row.node,
];

const COLUMNS = [
    {
        label: 'Client',
        sort: 'user',
        isHead: true,
        class: 'clip narrow',
        cell: (row) => [
            row.user_provided_name ?? row.user ?? row.peer_host ?? 'any client',
            hint(row.user && `user ${row.user}`, row.peer_host, row.vhost && `vhost ${row.vhost}`),
        ],
    },
    {
        label: 'Failure',
        sort: 'reason',
        class: 'failure-text',
        cell: (row) => [
            h('div', { class: 'name-line' }, tag(row.reason.replaceAll('_', ' '), 'warn'), hint(row.detail, objectText(row))),
            h('div', {}, row.text),
            hint(`Hint: ${row.hint}`),
        ],
    },
    countColumn('Count', 'count'),
    { label: 'Last seen', sort: 'age', class: 'nowrap', cell: (row) => ago(row.last_ms) },
    { label: 'First seen', sort: 'first_ms', class: 'nowrap', rank: 'less', cell: (row) => ago(row.first_ms) },
    { label: 'Node', sort: 'node', class: 'clip narrow', rank: 'least', cell: (row) => row.node },
];

export function open(page) {
    const attention = findings(page, { type: 'client' });
    const list = wholeList({
        page,
        caption: 'Client failures',
        unit: ['failure', 'failures'],
        columns: COLUMNS,
        keyOf: (row) => JSON.stringify(identityOf(row)),
        nameOf: (row) => [...identityOf(row), row.reason.replaceAll('_', ' '), row.text].join(' '),
        isStacked: true,
        sort: 'age',
    });
    let failures = null;
    return {
        title: 'Client failures',
        async load(signal) {
            attention.refresh(signal, settings.vhost);
            // A refused login has no vhost, but may be the answer for the selected one.
            const isSelected = ({ vhost }) => !settings.vhost || !vhost || vhost === settings.vhost;
            failures = (await get('failures', undefined, { signal }))
                .filter(isSelected)
                .map((row) => ({ ...row, age: -row.last_ms }));
        },
        view: () => [heading('Client failures', { beside: hint(HELP) }), attention.view(), list.view(failures)],
    };
}
