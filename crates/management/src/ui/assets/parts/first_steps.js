// Explains how to connect to a broker that has not been used yet.

import { h } from '../core/view.js';
import { userName } from '../core/session.js';
import { copyText } from './copy.js';
import { button, card } from './elements.js';

export const isUnused = ({ object_totals: objects = {}, message_stats: stats = {} }) =>
    !objects.queues && !objects.connections && !stats.publish;

export function firstSteps({ listeners = [] }) {
    const example = program(amqpAddress(listeners));
    const copy = ({ currentTarget }) => copyText(currentTarget.closest('section').querySelector('pre'));
    return card(
        'Connect an application',
        { actions: button('Copy', copy) },
        h(
            'div',
            { class: 'body stack' },
            h(
                'p',
                {},
                'There are no queues and no connections yet. RabbitMQ clients (AMQP 0-9-1) can connect to this broker. This Python program creates a queue and publishes a message:',
            ),
            h('pre', { class: 'payload', tabindex: 0, role: 'region', 'aria-label': 'Example' }, example),
            h('p', {}, 'Charts will appear here as soon as the broker is in use.'),
        ),
    );
}

/** The address for clients on the machine of this browser. Users without the tag monitoring do not see the listeners. */
function amqpAddress(listeners) {
    const listener = (protocol) => listeners.find((one) => one.protocol === protocol);
    const { protocol, port } = listener('amqp') ?? listener('amqp/ssl') ?? { protocol: 'amqp', port: 5672 };
    const user = encodeURIComponent(userName());
    return `${protocol === 'amqp' ? 'amqp' : 'amqps'}://${user}:${user === 'guest' ? 'guest' : 'PASSWORD'}@${location.hostname}:${port}`;
}

const program = (address) => `# First run: pip install pika
import pika

connection = pika.Connection(pika.URLParameters("${address}"))
channel = connection.channel()
channel.queue_declare("hello", durable=True)
channel.basic_publish("", "hello", b"Hello!")
connection.close()
`;
