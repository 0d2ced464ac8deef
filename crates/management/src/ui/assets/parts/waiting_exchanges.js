// A page that lists the exchanges in which messages wait, with their numbers.

import { h } from '../core/view.js';
import { get, path } from '../core/api.js';
import { link } from '../core/router.js';
import { settings } from '../core/settings.js';
import { heading, notice } from './elements.js';
import { wholeList } from './whole_list.js';

/** The numbers need one request per exchange. */
const COUNTED_MAX = 200;

/**
 * `accepts(exchange)` selects exchanges, those with a higher `weight(exchange)` come first, and `tab` shows their messages.
 * `loadQueues(signal)` may return queues with the same fields, which join the list.
 */
export function waitingExchanges(page, { title, help, tab, accepts, weight, columns, loadQueues }) {
    let rows = null;
    let isPartial = false;
    const names = [
        { label: 'Virtual host', sort: 'vhost', rank: 'least', cell: (exchange) => exchange.vhost },
        {
            label: loadQueues ? 'Queue or exchange' : 'Exchange',
            sort: 'name',
            isHead: true,
            class: 'clip narrow',
            cell: ({ vhost, name, isQueue }) =>
                h('a', { href: isQueue ? link(['queues', vhost, name]) : link(['exchanges', vhost, name], { tab }) }, name),
        },
    ];
    const list = wholeList({
        page,
        caption: title,
        unit: loadQueues ? ['queue or exchange', 'queues and exchanges'] : ['exchange', 'exchanges'],
        columns: [...names, ...columns],
        keyOf: ({ vhost, name, isQueue }) => JSON.stringify([vhost, name, isQueue]),
        sort: '',
    });

    async function load(signal) {
        const all = await get(
            settings.vhost ? path('exchanges', settings.vhost) : 'exchanges',
            { columns: 'vhost,name,type,transactional' },
            { signal },
        );
        const accepted = all.filter((exchange) => exchange.name !== '' && accepts(exchange));
        const matching = accepted.filter(({ name }) => name.toLowerCase().includes((page.query.name ?? '').toLowerCase()));
        // An exchange that was just deleted, or that the user cannot access, is listed without numbers.
        await Promise.allSettled(
            matching
                .slice(0, COUNTED_MAX)
                .map(async (exchange) =>
                    Object.assign(exchange, await get(path('exchanges', exchange.vhost, exchange.name), undefined, { signal })),
                ),
        );
        isPartial = matching.length > COUNTED_MAX;
        const queues = ((await loadQueues?.(signal)) ?? []).map((queue) => ({ ...queue, isQueue: true }));
        rows = [...queues, ...accepted].sort((one, other) => (weight(other) ?? -1) - (weight(one) ?? -1));
    }

    const view = () => [
        heading(title),
        isPartial &&
            notice(
                'partial',
                `Message counts are shown for only ${COUNTED_MAX} exchanges. Filter by name to see the counts of others.`,
            ),
        h('div', { class: 'stack' }, h('p', { class: 'hint' }, help), list.view(rows)),
    ];

    return { title, load, view };
}
