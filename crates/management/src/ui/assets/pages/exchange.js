// The page of an exchange: message rates, bindings as a diagram and as tables, publishing, and waiting messages.

import { h } from '../core/view.js';
import { get, path } from '../core/api.js';
import { go } from '../core/router.js';
import { historyOf } from '../core/samples.js';
import { count, date } from '../core/format.js';
import { button, card, definitionList, heading, loading, rangePicker } from '../parts/elements.js';
import { bindingPage, pagedBindings } from '../parts/binding_pages.js';
import { bindingTable } from '../parts/bindings.js';
import { messageRates } from '../parts/charts.js';
import { findings } from '../parts/findings.js';
import { flowCard } from '../parts/flow.js';
import { graph } from '../parts/graph.js';
import { halfMessages, transactionWarnings } from '../parts/half_messages.js';
import { messages } from '../parts/messages.js';
import { isTopic, partitionList } from '../parts/partitions.js';
import { publish } from '../parts/publish.js';
import { routeForm } from '../parts/route.js';
import { tabs } from '../parts/tabs.js';
import { deleteExchanges, features } from './exchanges.js';

/** Maximum number of further exchanges in the diagram. */
const FOLLOWED_MAX = 12;
const RATES = [
    ['publish_in', 'In', 1],
    ['publish_out', 'Out', 3],
    ['unroutable', 'Unroutable', 6],
];

export function open(page) {
    const { vhost } = page;
    const name = page.name === 'amq.default' ? '' : page.name;
    const title = name || '(default exchange)';
    const endpoint = path('exchanges', vhost, page.name);
    const outgoing = pagedBindings({ page, endpoint: `${endpoint}/bindings/source`, name: 'out' });
    const incoming = pagedBindings({ page, endpoint: `${endpoint}/bindings/destination`, name: 'into' });
    const delayed = messages(page, { vhost, name });
    const halves = halfMessages(page, endpoint);
    const attention = findings(page, { type: 'exchange', name });
    const route = routeForm(page, endpoint);
    const partitions = partitionList(vhost);
    let exchange = null;
    let followedBindings = [];

    async function load(signal) {
        attention.refresh(signal, vhost);
        [exchange] = await Promise.all([
            get(endpoint, historyOf('msg_rates'), { signal }),
            outgoing.load(signal),
            incoming.load(signal),
        ]);
        followedBindings = await follow(outgoing.rows() ?? [], signal);
        if (isTopic(exchange)) await partitions.load(outgoing.rows() ?? [], signal);
        if (page.query.tab === 'delayed' && isDelayed()) await delayed.load(signal);
        else delayed.invalidate();
        if (page.query.tab === 'transactions' && exchange.transactional) await halves.load(signal, exchange.transactions);
    }

    const isDelayed = () => exchange.type === 'x-delayed-message';

    const loadBindings = async (other, signal) =>
        (await bindingPage(`${path('exchanges', vhost, other)}/bindings/source`, signal)).items;

    /** Loads the bindings of the exchanges that this one is bound to, breadth first. */
    async function follow(bindings, signal) {
        const visited = new Set([name]);
        const found = [];
        let frontier = bindings;
        while (visited.size < FOLLOWED_MAX) {
            const next = [
                ...new Set(
                    frontier
                        .filter((one) => one.destination_type === 'exchange' && !visited.has(one.destination))
                        .map((one) => one.destination),
                ),
            ].slice(0, FOLLOWED_MAX - visited.size);
            if (next.length === 0) break;
            for (const one of next) visited.add(one);
            frontier = (await Promise.all(next.map((one) => loadBindings(one, signal)))).flat();
            found.push(...frontier);
        }
        return found;
    }

    async function drop() {
        if (await deleteExchanges([exchange])) go(['exchanges']);
    }

    const actions = () => [
        !page.query.tab && rangePicker(page),
        !exchange.internal &&
            button('Publish a message', () => publish({ vhost, exchange: name, title: `Publish to ${title}` }), {
                kind: 'primary',
            }),
        name !== '' && !name.startsWith('amq.') && button('Delete', drop, { kind: 'danger' }),
    ];

    const view = () => [
        heading(title, {
            crumbs: [['Exchanges', ['exchanges']], [`Virtual host ${vhost}`]],
            beside: exchange && features(exchange),
            actions: exchange && actions(),
        }),
        attention.view(),
        exchange?.transactions && attention.withoutFound(transactionWarnings(exchange.transactions)),
        exchange === null ? loading(page) : body(),
    ];

    function body() {
        const waiting = [
            isDelayed() && ['delayed', `Delayed (${count(exchange.messages_delayed)})`, delayed.view],
            exchange.transactional && ['transactions', 'Transactions', () => halves.view(exchange.transactions)],
        ];
        return waiting.some(Boolean)
            ? tabs(page, [['overview', 'Overview', content], ...waiting], `About exchange ${title}`)
            : h('div', { class: 'stack' }, content());
    }

    const content = () => [
        isTopic(exchange) && partitions.view(),
        h(
            'div',
            { class: 'columns' },
            h(
                'div',
                { class: 'card' },
                messageRates(exchange.message_stats ?? {}, `exchange.${vhost}.${name}`, 'Message rates', RATES),
            ),
            card('Details', {}, h('div', { class: 'body' }, details(exchange))),
        ),
        route.view(),
        flowCard(exchange),
        name === ''
            ? card(
                  'Bindings',
                  {},
                  h('div', { class: 'empty' }, 'Every queue is bound to the default exchange with its name as the routing key.'),
              )
            : [
                  card(
                      'Binding diagram',
                      {
                          beside:
                              (outgoing.isPart() || incoming.isPart()) &&
                              h('span', { class: 'hint' }, 'Shows only the bindings on the current page of each table'),
                      },
                      graph({
                          vhost,
                          name,
                          title,
                          bindings: [incoming, outgoing].flatMap((side) => side.rows() ?? []).concat(followedBindings),
                      }),
                  ),
                  bindingTable({
                      title: 'From this exchange',
                      bindings: outgoing,
                      end: 'destination',
                      vhost,
                      name,
                      kind: 'exchange',
                      changed: page.reload,
                  }),
                  bindingTable({
                      title: 'To this exchange',
                      bindings: incoming,
                      end: 'source',
                      vhost,
                      name,
                      kind: 'exchange',
                      changed: page.reload,
                  }),
              ],
    ];

    return { title, load, view };
}

const details = (exchange) =>
    definitionList([
        ['Type', exchange.type],
        ['Durable', exchange.durable ? 'yes' : 'no'],
        ['Auto-delete', exchange.auto_delete ? 'yes' : 'no'],
        ['Internal', exchange.internal ? 'yes' : 'no'],
        ['Policy', exchange.policy || 'none'],
        exchange.unroutable_keys && [
            'Unroutable',
            `${count(exchange.message_stats.unroutable)} matched no queue. Recent routing keys: ${exchange.unroutable_keys.map((key) => `"${key}"`).join(', ')}`,
        ],
        exchange.next_deliver_at_ms && ['Next delivery', date(exchange.next_deliver_at_ms)],
        exchange.transactions && ['Check queue', exchange.transactions.check_queue ?? 'none, so new half messages are refused'],
    ]);
