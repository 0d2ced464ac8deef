// The Transactions tab of an exchange: its half messages, and their resolution by an operator.

import { h } from '../core/view.js';
import { get, path, post } from '../core/api.js';
import { count, plural } from '../core/format.js';
import { confirm } from './dialog.js';
import { button, card, loading, notice, queryPicker, tiles } from './elements.js';
import { messageView } from './message_view.js';
import { attempt, done } from './toast.js';

const PAGE_SIZE = 25;
const BODY_BYTES_MAX = 10000;
/** The search for messages in doubt reads the pending ones too. Above this number it is repeated only after a change. */
const REFRESHED_MAX = 10000;
const STATES = [
    ['', 'All'],
    ['in_doubt', 'In doubt'],
    ['pending', 'Pending'],
];
const RESOLUTIONS = {
    commit: {
        verb: 'Commit',
        result: 'committed',
        text: 'The message will be released to consumers. Commit only if the transaction was committed in the application’s database.',
    },
    rollback: {
        verb: 'Roll back',
        result: 'rolled back',
        text: 'The message will be deleted. Roll back only if the transaction was not committed in the application’s database and cannot still be open.',
    },
};

export const transactionWarnings = ({ in_doubt: inDoubt, check_queue: queue, check_queue_exists: exists }) => [
    inDoubt > 0 &&
        notice(
            'transactions_in_doubt',
            `${plural(inDoubt, 'transaction is', 'transactions are')} in doubt, because the application did not answer the transaction checks. Commit or roll back each one.`,
        ),
    queue &&
        !exists &&
        notice('check-queue', `The check queue ${queue} does not exist, so transaction checks are lost. Declare the queue.`),
];

export function halfMessages(page, endpoint) {
    /** The selection and its result: `{ state, from?, found?, inDoubt? }`. */
    let shown = {};

    async function load(signal, stats) {
        if (shown.state !== page.query.state) shown = { state: page.query.state };
        const current = shown;
        if (current.state === 'in_doubt' && stats?.pending > REFRESHED_MAX && current.inDoubt === stats.in_doubt) return;
        current.found = await get(
            `${endpoint}/transactions`,
            { state: current.state, from: current.from, count: PAGE_SIZE, truncate: BODY_BYTES_MAX },
            { signal },
        );
        current.inDoubt = stats?.in_doubt;
    }

    function showFrom(from) {
        shown = { ...shown, from, inDoubt: null };
        page.reload();
    }

    const send = (id, action) => post(`${endpoint}/${path('transactions', id, action)}`);
    const check = (id) => attempt(`Checking transaction ${id}`, () => send(id, 'check'), `Check for transaction ${id} sent`);

    async function resolve(id, action) {
        const { verb, result, text } = RESOLUTIONS[action];
        await confirm(`${verb} transaction ${id}?`, `${text} This cannot be undone.`, verb, () =>
            send(id, action).then(() => done(`Transaction ${id} ${result}`)),
        );
        showFrom(shown.from);
    }

    function actions({ transaction_id: id }) {
        const action = (label, click, kind = '') =>
            button(label, click, { kind: `small ${kind}`, 'aria-label': `${label} ${id}` });
        return h(
            'div',
            { class: 'row place' },
            h('strong', {}, id),
            action('Commit', () => resolve(id, 'commit')),
            action('Roll back', () => resolve(id, 'rollback'), 'danger'),
            action('Check', () => check(id)),
        );
    }

    const list = ({ messages, next, timed_out: isTimedOut }) => [
        h(
            'div',
            {},
            messages.map((message, at) => messageView(message, at, actions(message))),
        ),
        h(
            'div',
            { class: 'bar foot' },
            h(
                'span',
                { class: 'muted', role: 'status' },
                `${plural(messages.length, 'half message')} shown${isTimedOut ? '; time limit reached' : ''}`,
            ),
            h(
                'span',
                { class: 'end' },
                shown.from && button('Back to start', () => showFrom(), { kind: 'small' }),
                next && button('Next', () => showFrom(next), { kind: 'small' }),
            ),
        ),
    ];

    const view = (stats = {}) => [
        tiles([
            { name: 'Pending', text: count(stats.pending) },
            { name: 'In doubt', text: count(stats.in_doubt) },
            { name: 'Failed resolutions', text: count(stats.failed_resolutions) },
        ]),
        card(
            'Half messages',
            { actions: queryPicker('State', 'state', page.query.state ?? '', STATES) },
            shown.found ? list(shown.found) : loading(page),
        ),
    ];

    return { load, view };
}
