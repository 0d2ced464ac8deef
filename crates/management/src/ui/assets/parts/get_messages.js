// The form for getting messages like a consumer. They are marked as redelivered or removed.

import { h } from '../core/view.js';
import { path, post } from '../core/api.js';
import { plural } from '../core/format.js';
import { card } from './elements.js';
import { makeForm } from './form.js';
import { messageView } from './message_view.js';
import { failed, announce } from './toast.js';

const MODES = [
    ['ack_requeue_true', 'Nack message requeue true'],
    ['ack_requeue_false', 'Automatic ack'],
    ['reject_requeue_true', 'Reject requeue true'],
    ['reject_requeue_false', 'Reject requeue false'],
];
const BODY_BYTES_MAX = 100000;

export function getMessages(page, { vhost, name }) {
    const state = { messages: null, isBusy: false };
    const help = (mode) =>
        mode.endsWith('true')
            ? 'The messages are requeued and marked as redelivered.'
            : 'The messages are removed from the queue.';
    const form = makeForm(
        [
            { name: 'count', label: 'Messages', type: 'number', value: '10', required: true },
            { name: 'mode', label: 'Ack mode', type: 'select', options: MODES, help },
        ],
        () => page.redraw(),
    );

    async function fetchMessages(event) {
        event.preventDefault();
        if (!form.check()) return;
        state.isBusy = true;
        page.redraw();
        try {
            state.messages = await post(`${path('queues', vhost, name)}/get`, {
                count: Number(form.values.count),
                ackmode: form.values.mode,
                encoding: 'auto',
                truncate: BODY_BYTES_MAX,
            });
            announce(plural(state.messages.length, 'message'));
        } catch (error) {
            failed('Getting messages', error);
        }
        state.isBusy = false;
        page.redraw();
        page.reload();
    }

    const view = () => [
        card(
            'Get messages',
            { beside: h('span', { class: 'hint' }, 'Fetches messages from the queue, as a consumer would') },
            h(
                'div',
                { class: 'body' },
                h(
                    'form',
                    { class: 'form line', on: { submit: fetchMessages }, novalidate: true },
                    form.view(),
                    h(
                        'div',
                        { class: 'send' },
                        h('button', { class: 'button', type: 'submit', disabled: state.isBusy }, 'Get messages'),
                    ),
                ),
            ),
        ),
        state.messages &&
            card(
                plural(state.messages.length, 'message'),
                { id: 'received' },
                state.messages.length === 0
                    ? h('div', { class: 'empty' }, 'The queue has no ready messages')
                    : state.messages.map((message, at) => messageView(message, at)),
            ),
    ];

    return { view };
}
