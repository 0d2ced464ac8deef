// "Where would a message go?": the path of a routing key from an exchange to its queues. Nothing is published.

import { h } from '../core/view.js';
import { get } from '../core/api.js';
import { link } from '../core/router.js';
import { plural } from '../core/format.js';
import { argumentTags, card, tag } from './elements.js';
import { makeForm, toObject } from './form.js';

const FIELDS = [
    { name: 'key', label: 'Routing key', type: 'text' },
    { name: 'headers', label: 'Headers', type: 'pairs', add: 'Add a header' },
];

/** `endpoint` is the path of the exchange in the API. */
export function routeForm(page, endpoint) {
    /** The latest question: `{ route?, error? }`. A change of the form discards it, because it would show the path of another key. */
    let asked = {};
    const form = makeForm(FIELDS, () => {
        asked = {};
        page.redraw();
    });

    async function submit(event) {
        event.preventDefault();
        if (!form.check()) return;
        const current = asked;
        const headers = toObject(form.values.headers);
        try {
            current.route = await get(`${endpoint}/route`, {
                routing_key: form.values.key,
                headers: Object.keys(headers).length > 0 ? JSON.stringify(headers) : undefined,
            });
        } catch (error) {
            current.error = error;
        }
        page.redraw();
    }

    const view = () =>
        card(
            'Where would a message go?',
            { id: 'route', beside: h('span', { class: 'hint' }, 'Tests the routing without publishing a message') },
            h(
                'div',
                { class: 'body columns' },
                h(
                    'form',
                    { class: 'form', on: { submit }, novalidate: true },
                    form.view(),
                    h('div', {}, h('button', { class: 'button', type: 'submit' }, 'Show the path')),
                ),
                h(
                    'div',
                    { role: 'status' },
                    asked.error && h('p', { class: 'failure' }, asked.error.message),
                    asked.route && pathView(asked.route, page.vhost),
                ),
            ),
        );

    return { view };
}

function pathView({ routed: isRouted, queues, steps }, vhost) {
    const objectLink = (kind, name) => h('a', { href: link([`${kind}s`, vhost, name || 'amq.default']) }, name || '(default)');
    const binding = ({ routing_key: key, arguments: given, destination, destination_type: kind }) => [
        key !== '' && [h('code', {}, key), ' '],
        argumentTags(given).map((one) => [one, ' ']),
        `→ ${kind} `,
        objectLink(kind, destination),
    ];
    const line = (...content) => h('div', {}, content);
    const step = ({ exchange, type, bindings, nearest, alternate_exchange: alternate, note }) =>
        h(
            'li',
            {},
            line(h('strong', {}, 'Exchange ', objectLink('exchange', exchange)), ' ', type && tag(type)),
            bindings.map((one) => line(binding(one))),
            bindings.length === 0 && !note && h('div', { class: 'muted' }, 'No binding matches.'),
            note && h('div', { class: 'muted' }, note),
            nearest && line(tag('nearly matches', 'warn'), ' ', binding(nearest)),
            alternate && line('→ alternate exchange ', objectLink('exchange', alternate)),
        );
    return h(
        'ol',
        { class: 'steps path', 'aria-label': 'Path of the message' },
        steps.map(step),
        h(
            'li',
            { class: isRouted ? 'good' : 'bad' },
            h('strong', {}, isRouted ? `Reaches ${plural(queues.length, 'queue')}` : 'Reaches no queue'),
            isRouted
                ? line(queues.map((name, at) => [at > 0 && ', ', objectLink('queue', name)]))
                : h('div', { class: 'muted' }, 'The message would be dropped, or returned to the publisher if it is mandatory.'),
        ),
    );
}
