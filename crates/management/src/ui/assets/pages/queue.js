// The page of a queue: statistics, settings, messages, bindings and consumers.

import { h } from '../core/view.js';
import { get, path, put } from '../core/api.js';
import { go, link } from '../core/router.js';
import { historyOf } from '../core/samples.js';
import { bytes, count, date, duration, known, rate, value } from '../core/format.js';
import { argumentTags, button, card, definitionList, heading, loading, rangePicker, tag, tiles } from '../parts/elements.js';
import { pagedBindings } from '../parts/binding_pages.js';
import { bindingTable } from '../parts/bindings.js';
import { messageRates, queuedMessages, retainedMessages } from '../parts/charts.js';
import { connectionLink } from '../parts/client.js';
import { consumerTable } from '../parts/consumers.js';
import { findings } from '../parts/findings.js';
import { flowCard } from '../parts/flow.js';
import { messages } from '../parts/messages.js';
import { featureTabs, featureWarnings } from '../parts/queue_features.js';
import { alterQueue, deleteQueues, forgetPreviousArguments, purgeQueues } from '../parts/queue_forms.js';
import { hasRetries, queueState, queueTags, replicaTags } from '../parts/queue_tags.js';
import { isStream, retentionCard } from '../parts/stream.js';
import { tabs } from '../parts/tabs.js';
import { attempt } from '../parts/toast.js';
import { waitingNotice } from '../parts/waiting_for.js';

export function open(page) {
    const { vhost, name } = page;
    const endpoint = path('queues', vhost, name);
    let queue = null;
    const bindings = pagedBindings({ page, endpoint: `${endpoint}/bindings`, name: 'bindings' });
    const messagesTab = messages(page, { vhost, name, queue: () => queue });
    const features = featureTabs(page, () => queue);
    const attention = findings(page, { type: 'queue', name });

    async function load(signal) {
        attention.refresh(signal, vhost);
        const requests = [get(endpoint, historyOf('lengths', 'msg_rates'), { signal })];
        if (page.query.tab === 'bindings') requests.push(bindings.load(signal));
        [queue] = await Promise.all(requests);
        if (page.query.tab === 'messages') await messagesTab.load(signal);
        else messagesTab.invalidate();
        await features.load(signal);
    }

    async function purge() {
        if (!(await purgeQueues([queue]))) return;
        messagesTab.invalidate();
        page.reload();
    }

    async function drop() {
        if (await deleteQueues([queue])) go(['queues']);
    }

    const pause = () =>
        attempt(
            'Pausing the queue',
            () => put(`${endpoint}/pause`, {}),
            'Queue paused: it accepts messages, but delivers none',
        ).then(page.reload);
    const resume = () => attempt('Resuming the queue', () => put(`${endpoint}/resume`, {}), 'Queue resumed').then(page.reload);

    const actions = () => [
        !page.query.tab && rangePicker(page),
        queue.state === 'paused'
            ? button('Resume', resume, { kind: 'primary' })
            : button('Pause', pause, { title: 'A paused queue accepts messages, but delivers none until it is resumed' }),
        !queue.exclusive && button('Change arguments', () => alterQueue(queue).then(page.reload)),
        !isStream(queue) && button('Purge', purge, { kind: 'danger' }),
        button('Delete', drop, { kind: 'danger' }),
    ];

    function view() {
        return [
            heading(name, {
                crumbs: [['Queues', ['queues']], [`Virtual host ${vhost}`]],
                beside: queue && queueTags(queue),
                actions: queue && actions(),
            }),
            attention.view(),
            queue && attention.withoutFound(featureWarnings(queue)),
            queue === null
                ? loading(page)
                : tabs(
                      page,
                      [
                          ['overview', 'Overview', () => overview(page, queue, Boolean(attention.mark(queue)))],
                          ['messages', 'Messages', messagesTab.view],
                          ...features.list(),
                          [
                              'bindings',
                              'Bindings',
                              () =>
                                  bindingTable({
                                      title: 'Bindings to this queue',
                                      bindings,
                                      end: 'source',
                                      vhost,
                                      name,
                                      kind: 'queue',
                                      changed: page.reload,
                                  }),
                          ],
                          [
                              'consumers',
                              `Consumers (${known(queue.consumers)})`,
                              () => card('Consumers', {}, consumerTable(queue.consumer_details ?? [], { isOfQueue: true })),
                          ],
                      ],
                      `About queue ${name}`,
                  ),
        ];
    }

    return { title: name, load, view };
}

function overview(page, queue, hasFinding) {
    const key = `queue.${queue.vhost}.${queue.name}`;
    const stats = queue.message_stats ?? {};
    const states = [
        { name: 'Ready', text: known(queue.messages_ready), color: 2 },
        { name: 'Unacked', text: known(queue.messages_unacknowledged), color: 3 },
        ...(hasRetries(queue) ? [{ name: 'Retry delay', text: known(queue.messages_delayed), color: 4 }] : []),
    ];
    return [
        tiles([
            ...(isStream(queue) ? [{ name: 'Size', text: bytes(queue.stream_bytes) }] : states),
            { name: 'Total', text: known(queue.messages), color: 5 },
            { name: 'Incoming', text: rate(stats.publish_details?.rate ?? 0) },
            { name: 'Deliver / get', text: rate(stats.deliver_get_details?.rate ?? 0) },
            { name: 'Consumers', text: known(queue.consumers) },
        ]),
        waitingNotice(queue, hasFinding),
        isStream(queue) && retentionCard(queue),
        h(
            'div',
            { class: 'columns' },
            h('div', { class: 'card' }, (isStream(queue) ? retainedMessages : queuedMessages)(queue, key)),
            h('div', { class: 'card' }, messageRates(stats, key)),
        ),
        h(
            'div',
            { class: 'columns' },
            card('Details', {}, h('div', { class: 'body' }, details(queue))),
            card('Arguments and policy', {}, h('div', { class: 'body' }, settingsOf(page, queue))),
        ),
        flowCard(queue),
    ];
}

function details(queue) {
    const bodies = queue.message_bytes;
    return definitionList([
        ['State', queueState(queue)],
        ['Type', queue.type ?? queue.arguments?.['x-queue-type'] ?? 'classic'],
        queue.leader || queue.node ? ['Leader', queue.leader ?? queue.node] : null,
        queue.members && ['Replicas', replicaTags(queue)],
        queue.next_due_at_ms && ['Next message due', date(queue.next_due_at_ms)],
        queue.idle_since && !String(queue.idle_since).startsWith('1970') && ['Idle since', String(queue.idle_since)],
        queue.head_message_timestamp && ['Oldest message', date(queue.head_message_timestamp * 1000)],
        queue.oldest_message_age_ms !== undefined && ['Age of oldest message', duration(queue.oldest_message_age_ms)],
        queue.consumer_utilisation !== undefined &&
            queue.consumers > 0 && [
                'Consumer capacity',
                `${Math.round(100 * (queue.consumer_capacity ?? queue.consumer_utilisation ?? 0))} %`,
            ],
        bodies !== undefined && ['Message bodies', bytes(bodies)],
        queue.message_bytes_ram !== undefined && [
            'In memory',
            `${bytes(queue.message_bytes_ram)} in ${count(queue.messages_ram ?? 0)} messages`,
        ],
        queue.message_bytes_persistent !== undefined && [
            'Persistent',
            `${bytes(queue.message_bytes_persistent)} in ${count(queue.messages_persistent ?? 0)} messages`,
        ],
        queue.memory !== undefined && ['Queue memory', bytes(queue.memory)],
        queue.owner_pid_details?.name && ['Owner', connectionLink(queue.owner_pid_details)],
    ]);
}

function settingsOf(page, queue) {
    const effective = queue.effective_policy_definition ?? {};
    const none = () => h('span', { class: 'muted' }, 'none');
    const tagsOf = (given) => (Object.keys(given ?? {}).length ? h('span', { class: 'tags' }, argumentTags(given)) : none());
    const forget = () => forgetPreviousArguments(queue).then(page.reload);
    return definitionList([
        ['Durable', queue.durable ? 'yes' : 'no'],
        ['Auto-delete', queue.auto_delete ? 'yes' : 'no'],
        ['Exclusive', queue.exclusive ? 'yes' : 'no'],
        ['Arguments', tagsOf(queue.arguments)],
        queue.previous_arguments && [
            'Previous arguments (still accepted)',
            h('span', { class: 'tags' }, tagsOf(queue.previous_arguments), button('Stop accepting', forget, { kind: 'small' })),
        ],
        ['Policy', queue.policy ? h('a', { href: link(['policies']) }, queue.policy) : none()],
        [
            'Operator policy',
            queue.operator_policy ? h('a', { href: link(['policies'], { tab: 'operator' }) }, queue.operator_policy) : none(),
        ],
        Object.keys(effective).length > 0 && [
            'Effective policy definition',
            h(
                'span',
                { class: 'tags' },
                Object.entries(effective).map(([key, argument]) => tag(`${key}: ${value(argument)}`)),
            ),
        ],
    ]);
}
