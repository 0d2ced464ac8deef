// The messages that the broker could not place, by source and reason, with what to repair.

import { h } from '../core/view.js';
import { get, path, post } from '../core/api.js';
import { settings } from '../core/settings.js';
import { date } from '../core/format.js';
import { button, card, heading, notice, tag } from '../parts/elements.js';
import { reasonText } from '../parts/flow.js';
import { reportJob, startJob } from '../parts/message_jobs.js';
import { messageView } from '../parts/message_view.js';
import { undeliverableEndpoint } from '../parts/remedies.js';
import { countColumn } from '../parts/table.js';
import { failed } from '../parts/toast.js';
import { wholeList } from '../parts/whole_list.js';

const HELP =
    'The broker keeps confirmed messages that it could not deliver to a target queue, such as dead letters whose exchange is missing. Fix the cause, and then retry the messages. Only sources that you have permission to read are listed.';
const SHOWN_MAX = 10;
/** Counting reads all messages, so the page waits this many times as long as it took before it counts again. */
const PAUSE_FACTOR = 10;

const hint = (content) => h('div', { class: 'hint' }, content);
const filterOf = ({ source, source_kind, reason }) => ({ source, source_kind, reason });
const wayOf = ({ queue, exchange, routing_key: key }) =>
    queue ? `to queue ${queue}` : `to ${exchange ? `exchange ${exchange}` : 'the default exchange'} with routing key “${key}”`;

export function open(page) {
    let groups = null;
    let shown = null;
    let next = { vhost: null, atMs: 0 };

    async function load(signal) {
        const { vhost } = settings;
        const startedMs = performance.now();
        if (vhost === next.vhost && startedMs < next.atMs) return;
        groups = await get(vhost ? path('undeliverable', vhost) : 'undeliverable', undefined, { signal });
        next = { vhost, atMs: startedMs + PAUSE_FACTOR * (performance.now() - startedMs) };
    }

    async function run(group, action) {
        const job = await startJob({
            vhost: group.vhost,
            name: group.source,
            endpoint: undeliverableEndpoint(group),
            action,
            ids: [],
            filter: filterOf(group),
            isUndeliverable: true,
        });
        if (!job) return;
        await reportJob(job);
        shown = null;
        next.atMs = 0;
        page.reload();
    }

    async function show(group) {
        try {
            const { messages } = await post(`${undeliverableEndpoint(group)}/search`, {
                filter: filterOf(group),
                count: SHOWN_MAX,
            });
            shown = { group, messages };
            page.redraw();
        } catch (problem) {
            failed('Loading the messages', problem);
        }
    }

    // The buttons are below the remedy, because a column of their own would not fit on a phone.
    const actions = (group) =>
        h(
            'div',
            { class: 'row wraps' },
            button('Show', () => show(group), { kind: 'small' }),
            button('Retry', () => run(group, 'retry'), { kind: 'small' }),
            button('Move', () => run(group, 'move'), { kind: 'small' }),
            button('Delete', () => run(group, 'delete'), { kind: 'small danger' }),
        );
    const reason = (group) => [
        reasonText(group.reason),
        ' ',
        group.at_least_once && tag('at least once', '', 'The broker retries these messages automatically'),
        hint(group.remedy),
        hint(`The newest message was addressed ${wayOf(group)}`),
        actions(group),
    ];
    const columns = [
        { label: 'Virtual host', sort: 'vhost', rank: 'least', cell: (group) => group.vhost },
        {
            label: 'Source',
            sort: 'source',
            isHead: true,
            class: 'clip narrow',
            cell: (group) => [group.source, hint(group.source_kind)],
        },
        { label: 'Reason and remedy', sort: 'reason', class: 'clip', cell: reason },
        countColumn('Messages', 'count'),
        {
            label: 'Newest',
            sort: 'newest_ms',
            rank: 'less',
            class: 'nowrap',
            cell: (group) => [date(group.newest_ms), hint(`oldest ${date(group.oldest_ms)}`)],
        },
    ];
    const keyOf = (group) =>
        JSON.stringify([undeliverableEndpoint(group), filterOf(group), group.reason === 'target_unavailable' && group.queue]);
    const list = wholeList({
        page,
        caption: 'Undeliverable messages',
        unit: ['group', 'groups'],
        columns,
        keyOf,
        sort: 'source',
        nameOf: (group) => group.source,
    });

    const view = () => [
        heading('Undeliverable'),
        groups?.some((group) => !group.is_complete) &&
            notice('partial', 'The counts are incomplete, because there are too many messages to count.'),
        h(
            'div',
            { class: 'stack' },
            h('p', { class: 'hint' }, HELP),
            list.view(groups),
            shown &&
                card(
                    `Oldest messages from ${shown.group.source}`,
                    {},
                    shown.messages.map((message, at) => messageView(message, at)),
                ),
        ),
    ];

    return { title: 'Undeliverable', load, view };
}
