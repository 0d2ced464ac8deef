// The latest log lines of the node that answers, and its log level.

import { h } from '../core/view.js';
import { get, put } from '../core/api.js';
import { count, date, plural } from '../core/format.js';
import { openDialog } from '../parts/dialog.js';
import { button, filterField, heading, loading, queryPicker, tag } from '../parts/elements.js';
import { done } from '../parts/toast.js';

/** Levels by falling severity, each with the name of the selection that ends with it. */
const LEVELS = [
    ['error', 'Errors'],
    ['warning', 'Warnings and errors'],
    ['info', 'All except debug'],
    ['debug', 'All lines'],
];
const KINDS = { error: 'bad', warning: 'warn', info: 'accent' };
/** Time, level, module and message of a line in the text format. */
const TEXT_LINE = /^(\d{4}-\S+Z) +[A-Z]+ ([\w:]+: )?(.*)$/s;

const rankOf = (level) => LEVELS.findIndex(([name]) => name === level);

export function open(page) {
    let log = null;
    let filters = null;

    // All lines are loaded each time, because their IDs are not comparable after a restart or between nodes.
    async function load(signal) {
        [log, filters] = await Promise.all(['logs', 'log-level'].map((endpoint) => get(endpoint, undefined, { signal })));
    }

    async function changeLevel() {
        const field = {
            name: 'filter',
            label: 'Log level',
            type: 'text',
            required: true,
            value: filters.filter,
            help: 'Enter error, warn, info or debug, or set levels per module, as in info,warren::node=debug',
        };
        const changed = await openDialog({
            title: `Log level of ${log.node}`,
            text: 'The new level applies until the node restarts or reloads its configuration.',
            fields: [field],
            submit: 'Change',
            onSubmit: (values) => put('log-level', values),
        });
        if (!changed) return;
        done(`Log level of ${changed.node} set to ${changed.filter}`);
        page.reload();
    }

    function content() {
        const { name = '', level = 'debug' } = page.query;
        const lines = log.lines
            .filter((line) => rankOf(line.level) <= rankOf(level) && line.text.toLowerCase().includes(name.toLowerCase()))
            .reverse();
        const summary = `${lines.length < log.lines.length ? `${count(lines.length)} of ` : ''}${plural(log.lines.length, 'line')}, newest first`;
        return h(
            'section',
            { class: 'card', 'aria-label': 'Log lines' },
            h(
                'div',
                { class: 'bar', role: 'search' },
                filterField(page, 'Filter lines by text', 'Filter by text'),
                queryPicker('Show', 'level', level, LEVELS),
                h('span', { class: 'end muted' }, summary),
            ),
            lines.length > 0
                ? h('ul', { class: 'log' }, lines.map(lineView))
                : h('div', { class: 'empty' }, log.lines.length > 0 ? 'No lines match the filter' : 'No lines'),
        );
    }

    const view = () =>
        log === null
            ? [heading('Logs'), loading(page)]
            : [
                  heading('Logs', {
                      beside: [tag(log.node), tag(`level ${filters.filter}`)],
                      actions: button('Change the log level', changeLevel),
                  }),
                  content(),
              ];

    return { title: 'Logs', load, view };
}

function lineView({ id, level, text }) {
    const [, time, module, message = text] = TEXT_LINE.exec(text) ?? [];
    return h(
        'li',
        { key: id },
        time && h('time', { class: 'mono muted', title: time }, date(Date.parse(time))),
        tag(level, KINDS[level]),
        h('pre', {}, h('span', { class: 'muted' }, module), message.trimEnd()),
    );
}
