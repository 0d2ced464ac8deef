// "Needs attention": the problems that the broker has found, each with its evidence and remedy.

import { h } from '../core/view.js';
import { get, path } from '../core/api.js';
import { link } from '../core/router.js';
import { may } from '../core/session.js';
import { count, date, duration } from '../core/format.js';
import { copyText } from './copy.js';
import { button, card, disclosure, state, tag, withCode } from './elements.js';

const SHOWN_MAX = 4;
/** The broker examines all objects for a request, so the page waits this many times as long as it took before the next. */
const PAUSE_FACTOR = 3;

/** The address for each type of object, if the user may open it. */
const LINKS = {
    queue: ({ vhost, name }) => link(['queues', vhost, name]),
    exchange: ({ vhost, name }) => link(['exchanges', vhost, name || 'amq.default']),
    shovel: ({ name }) => link(['shovels'], { name }),
    policy: ({ name }) => link(['policies'], { name }),
    client: ({ name }) => link(['connections'], { name }),
    node: ({ name }) => may('monitoring') && link(['cluster', name]),
    parameter: () => may('monitoring') && link(['admin']),
};

/** Shows all findings, those about one `type` of object, or with `name` those about one object. */
export function findings(page, { type, name } = {}) {
    let list = null;
    let failure = null;
    let nextAtMs = 0;
    let isLoading = false;
    let showsAll = false;
    const isOpen = new Map();

    /** Loads in the background. Pages do not wait for the result, because the request can take seconds. */
    async function refresh(signal, vhost) {
        const startedMs = performance.now();
        if (isLoading || startedMs < nextAtMs) return;
        isLoading = true;
        try {
            const found = await get(vhost ? path('findings', vhost) : 'findings', { object_type: type, name }, { signal });
            // The empty name of the default exchange is not sent as a parameter.
            list = withKeys(found.filter(({ object }) => name !== '' || object.name === '' || object.name === 'amq.default'));
            failure = null;
            if (list.length > 0 && !list.some(({ key }) => isOpen.has(key))) isOpen.set(list[0].key, true);
        } catch (error) {
            failure = error;
        }
        isLoading = false;
        nextAtMs = startedMs + PAUSE_FACTOR * (performance.now() - startedMs);
        page.redraw();
    }

    function item(finding) {
        const { key, severity, summary, object, since } = finding;
        const toggle = () => {
            isOpen.set(key, !isOpen.get(key));
            page.redraw();
        };
        return h(
            'li',
            { class: 'finding', key },
            h(
                'header',
                {},
                disclosure(
                    Boolean(isOpen.get(key)),
                    toggle,
                    h('span', {}, tag(severity, severity === 'critical' ? 'bad' : 'warn'), ' ', summary),
                ),
                h(
                    'span',
                    { class: 'hint' },
                    name === undefined && [objectLink(object), ' · '],
                    h(
                        'span',
                        { class: 'nowrap', title: `Since ${date(since)}` },
                        `for ${duration(Math.max(1000, Date.now() - since))}`,
                    ),
                ),
            ),
            isOpen.get(key) && details(finding),
        );
    }

    function toggleAll() {
        showsAll = !showsAll;
        page.redraw();
    }

    const view = () =>
        list?.length > 0 &&
        h(
            'div',
            { class: ['findings', list[0].severity === 'critical' && 'bad'], key: 'findings' },
            card(
                'Needs attention',
                {
                    beside: failure && h('span', { class: 'hint' }, `Not up to date: ${failure.message}`),
                    actions:
                        list.length > SHOWN_MAX &&
                        button(showsAll ? 'Show fewer' : `Show all ${count(list.length)}`, toggleAll, { kind: 'small' }),
                },
                h('ul', {}, (showsAll ? list : list.slice(0, SHOWN_MAX)).map(item)),
            ),
        );

    /** A few words for the heading while there are no findings, so that a healthy broker differs from a failed request. */
    const status = () =>
        !list?.length &&
        h(
            'span',
            { class: 'hint', key: 'status' },
            failure ? `Findings are not available: ${failure.message}` : list && state('Nothing needs attention', 'good'),
        );

    const has = (kind) => list?.some((finding) => finding.kind === kind);

    /** Pages show some conditions at once, as notices with the kind of finding as their key. The finding replaces its notice. */
    const withoutFound = (notices) => notices.filter((notice) => notice && !has(notice.key));

    return { refresh, view, status, has, withoutFound };
}

/** Gives each finding a `key` that stays when the figures in its texts change. An object can have several of one kind. */
function withKeys(list) {
    const seen = new Map();
    return list.map((finding) => {
        const id = JSON.stringify([finding.kind, finding.object]);
        seen.set(id, (seen.get(id) ?? 0) + 1);
        return { ...finding, key: `${id} ${seen.get(id)}` };
    });
}

function objectLink(object) {
    const { type, vhost, name } = object;
    const href = LINKS[type]?.(object);
    const text = `${type} ${name || '(default)'}`;
    return [href ? h('a', { href }, text) : text, vhost && vhost !== '/' && ` in ${vhost}`];
}

function details({ evidence, remedy, command }) {
    const copy = ({ currentTarget }) => copyText(currentTarget.previousElementSibling);
    return h(
        'div',
        { class: 'advice' },
        h('p', { class: 'muted' }, evidence),
        h('p', {}, withCode(remedy)),
        command &&
            h(
                'div',
                { class: 'command' },
                h('code', {}, command),
                button('Copy', copy, { kind: 'small', 'aria-label': 'Copy the command' }),
            ),
    );
}
