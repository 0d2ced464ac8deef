// "Needs attention": the problems that the broker has found, each with its evidence and remedy.

import { h } from '../core/view.js';
import { get, path } from '../core/api.js';
import { inBackground } from '../core/refresh.js';
import { link } from '../core/router.js';
import { may } from '../core/session.js';
import { count, date, duration, plural } from '../core/format.js';
import { copyText } from './copy.js';
import { button, card, disclosure, state, tag, withCode } from './elements.js';
import { remedyButton } from './remedies.js';

const SHOWN_MAX = 4;
const COLOURS = { critical: 'bad', warning: 'warn' };

const needsAction = ({ severity }) => severity !== 'note';

/** The address for each type of object, if the user may open it. */
const LINKS = {
    queue: ({ vhost, name }) => link(['queues', vhost, name]),
    exchange: ({ vhost, name }) => link(['exchanges', vhost, name || 'amq.default']),
    shovel: ({ name }) => link(['shovels'], { name }),
    policy: ({ name }) => link(['policies'], { name }),
    client: ({ name }, { steps }) => link([steps?.[0]?.command === 'ListFailures' ? 'failures' : 'connections'], { name }),
    vhost: ({ name }) => link(['vhosts', name]),
    node: ({ name }) => may('monitoring') && link(['cluster', name]),
    parameter: () => may('monitoring') && link(['admin']),
};

/** Shows all findings, those about one `type` of object, or with `name` those about one object. */
export function findings(page, { type, name } = {}) {
    let list = null;
    let showsAll = false;
    const isOpen = new Map();

    const { refresh, failure } = inBackground(page, async (signal, vhost) => {
        const found = await get(vhost ? path('findings', vhost) : 'findings', { object_type: type, name }, { signal });
        // The empty name of the default exchange is not sent as a parameter.
        list = withKeys(found.filter(({ object }) => name !== '' || object.name === '' || object.name === 'amq.default'));
        if (list.some(needsAction) && !list.some(({ key }) => isOpen.has(key))) isOpen.set(list[0].key, true);
    });

    function item(finding) {
        const { key, severity, summary, since } = finding;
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
                disclosure(Boolean(isOpen.get(key)), toggle, h('span', {}, tag(severity, COLOURS[severity]), ' ', summary)),
                h(
                    'span',
                    { class: 'hint' },
                    name === undefined && [
                        objectLink(finding),
                        finding.omitted > 0 && ` and ${count(finding.omitted)} more`,
                        ' · ',
                    ],
                    h(
                        'span',
                        { class: 'nowrap', title: `Since ${date(since)}` },
                        `for ${duration(Math.max(1000, Date.now() - since))}`,
                    ),
                ),
            ),
            isOpen.get(key) && details(finding, page),
        );
    }

    function toggleAll() {
        showsAll = !showsAll;
        page.redraw();
    }

    function view() {
        // Notes may be permanent, so only the page of their object shows them unasked.
        const first = (list ?? []).filter((finding) => name !== undefined || needsAction(finding)).slice(0, SHOWN_MAX);
        const shown = showsAll ? foldNotes(list) : first;
        if (shown.length === 0) return null;
        return h(
            'div',
            { class: ['findings', COLOURS[list[0].severity]], key: 'findings' },
            card(
                list.some(needsAction) ? 'Needs attention' : 'Notes',
                {
                    beside: failure() && h('span', { class: 'hint' }, `Could not be refreshed: ${failure().message}`),
                    actions:
                        list.length > first.length &&
                        button(showsAll ? 'Show fewer' : `Show all ${count(list.length)}`, toggleAll, { kind: 'small' }),
                },
                h('ul', {}, shown.map(item)),
            ),
        );
    }

    /** A few words for the heading while there is no warning, so that a healthy broker differs from a failed request. */
    const status = () =>
        !list?.some(needsAction) &&
        h(
            'span',
            { class: 'hint row', key: 'status' },
            failure() ? `Findings are not available: ${failure().message}` : list && state('Nothing needs attention', 'good'),
            list?.length > 0 && !showsAll && button(plural(list.length, 'note'), toggleAll, { kind: 'small' }),
        );

    /** Marks a queue in a list with its most severe finding. */
    function mark(queue) {
        const isAbout = ({ object }) => object.type === 'queue' && object.vhost === queue.vhost && object.name === queue.name;
        const found = list?.find(isAbout);
        return found && tag(found.severity, COLOURS[found.severity], found.summary);
    }

    const has = (kind) => list?.some((finding) => finding.kind === kind);

    /** Pages show some conditions at once, as notices with the kind of finding as their key. The finding replaces its notice. */
    const withoutFound = (notices) => notices.filter((notice) => notice && !has(notice.key));

    return { refresh, view, status, mark, has, withoutFound };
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

/** Keeps the first of equal notes, and counts the others in its field `omitted`. */
function foldNotes(list) {
    const folded = new Map();
    for (const finding of list) {
        const id = needsAction(finding) ? finding.key : JSON.stringify([finding.kind, finding.summary]);
        const first = folded.get(id);
        folded.set(id, first ? { ...first, omitted: first.omitted + 1 + finding.omitted } : finding);
    }
    return [...folded.values()];
}

function objectLink(finding) {
    const { type, vhost, name } = finding.object;
    const href = LINKS[type]?.(finding.object, finding);
    const text = `${type === 'client' ? 'a client of user' : type} ${name || '(default)'}`;
    return [href ? h('a', { href }, text) : text, vhost && vhost !== '/' && ` in ${vhost}`];
}

function details({ evidence, remedy, command, steps }, page) {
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
        remedyButton(steps ?? [], page),
    );
}
