// Export and import of definitions.

import { h } from '../core/view.js';
import { get, path, post } from '../core/api.js';
import { shared } from '../core/shared.js';
import { count, date } from '../core/format.js';
import { button, card, heading } from '../parts/elements.js';
import { confirm } from '../parts/dialog.js';
import { download } from '../parts/download.js';
import { table } from '../parts/table.js';
import { attempt, done, failed } from '../parts/toast.js';

/** The definitions can be large. */
const EXPORT_TIMEOUT_MS = 300000;
const SECTIONS = [
    'users',
    'vhosts',
    'permissions',
    'topic_permissions',
    'parameters',
    'global_parameters',
    'policies',
    'queues',
    'exchanges',
    'bindings',
];

export function open(page) {
    const state = { vhost: '', file: null, report: null };
    const endpoint = () => (state.vhost ? path('definitions', state.vhost) : 'definitions');

    const save = () =>
        attempt('Exporting the definitions', async () => {
            const definitions = await get(endpoint(), undefined, { timeoutMs: EXPORT_TIMEOUT_MS });
            const name = [shared.overview?.cluster_name ?? 'warren', state.vhost, new Date().toISOString().slice(0, 10)]
                .filter(Boolean)
                .join('_')
                .replace(/[^A-Za-z0-9_.@-]/g, '-');
            download(`${name}.json`, JSON.stringify(definitions, null, 2));
        });

    async function read(event) {
        const [file] = event.target.files;
        state.file = null;
        state.report = null;
        if (file) {
            try {
                const content = JSON.parse(await file.text());
                state.file = { name: file.name, content, changedAt: file.lastModified };
            } catch (error) {
                failed(`Reading ${file.name}`, new Error(`the file is not valid JSON: ${error.message}`));
            }
        }
        page.redraw();
    }

    async function load() {
        const target = state.vhost ? `virtual host ${state.vhost}` : 'the broker';
        const ok = await confirm(
            `Import ${state.file.name} into ${target}?`,
            'Existing queues and exchanges are not changed. Existing users, permissions and policies are replaced. Nothing is deleted.',
            'Import',
            async () => {
                state.report = await post(endpoint(), state.file.content, { parameters: { report: true } });
            },
        );
        if (!ok) return;
        done('Definitions imported');
        page.redraw();
    }

    function pick(event) {
        state.vhost = event.target.value;
        page.redraw();
    }

    const view = () => [
        heading('Definitions'),
        h(
            'div',
            { class: 'stack' },
            h(
                'p',
                { class: 'muted' },
                'Definitions include users, virtual hosts, permissions, policies, queues, exchanges and bindings, but not messages. The file format is compatible with RabbitMQ.',
            ),
            h(
                'label',
                { class: 'check' },
                'Scope',
                h(
                    'select',
                    { value: state.vhost, on: { change: pick } },
                    h('option', { value: '' }, 'whole broker'),
                    shared.vhosts.map((name) => h('option', { value: name, key: name }, `virtual host ${name}`)),
                ),
            ),
            h(
                'div',
                { class: 'columns' },
                card(
                    'Export',
                    {},
                    h(
                        'div',
                        { class: 'body form' },
                        h('p', {}, 'The file contains password hashes, but no plain-text passwords.'),
                        h('div', {}, button('Download definitions', save, { kind: 'primary' })),
                    ),
                ),
                card(
                    'Import',
                    {},
                    h(
                        'div',
                        { class: 'body form' },
                        h(
                            'div',
                            { class: 'field' },
                            h('label', { for: 'definitions-file' }, 'File'),
                            h('input', {
                                type: 'file',
                                id: 'definitions-file',
                                accept: '.json,application/json',
                                on: { change: read },
                            }),
                        ),
                        h('div', {}, button('Import', load, { kind: 'primary', disabled: !state.file })),
                    ),
                ),
            ),
            state.file && preview(state.file),
            state.report && reportCard(state.report),
        ),
    ];

    return { title: 'Definitions', view };
}

function preview({ name, content, changedAt }) {
    const rows = SECTIONS.filter((section) => Array.isArray(content[section])).map((section) => ({
        section,
        many: content[section].length,
    }));
    return card(
        `Content of ${name}`,
        {
            id: 'preview',
            beside: h(
                'span',
                { class: 'muted' },
                [
                    content.product_name ?? (content.rabbit_version && 'RabbitMQ'),
                    content.product_version ?? content.rabbit_version,
                    `(modified ${date(changedAt)})`,
                ]
                    .filter(Boolean)
                    .join(' '),
            ),
        },
        table({
            caption: 'Content of the file',
            rows,
            keyOf: (row) => row.section,
            columns: [
                { label: 'Section', isHead: true, cell: (row) => row.section.replaceAll('_', ' ') },
                { label: 'Count', number: true, cell: (row) => count(row.many) },
            ],
            empty: 'The file contains no recognised definitions',
        }),
    );
}

/** Shows the result for each object. Other brokers send no report. */
const reportCard = (report) =>
    card(
        'Import report',
        { id: 'report' },
        h('div', { class: 'body' }, h('pre', {}, typeof report === 'string' ? report : JSON.stringify(report, null, 2))),
    );
