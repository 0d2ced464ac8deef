// The form for publishing a message.

import { path, post } from '../core/api.js';
import { openDialog } from './dialog.js';
import { toObject } from './form.js';
import { done, failed } from './toast.js';

const PROPERTIES = [
    { name: 'content_type', type: 'text', help: 'For example application/json' },
    { name: 'content_encoding', type: 'text' },
    { name: 'correlation_id', type: 'text' },
    { name: 'reply_to', type: 'text' },
    { name: 'expiration', type: 'text', help: 'Milliseconds until the message expires' },
    { name: 'message_id', type: 'text' },
    { name: 'timestamp', type: 'number', help: 'Unix time in seconds' },
    { name: 'type', type: 'text' },
    { name: 'user_id', type: 'text', help: 'Must be the current user' },
    { name: 'app_id', type: 'text' },
    { name: 'priority', type: 'number', help: '0 to 255' },
];

/** Publishes to an exchange; `key` is the default routing key. */
export const publish = ({ vhost, exchange, key = '', title }) =>
    openDialog({
        title,
        submit: 'Publish',
        isWide: true,
        fields: [
            { name: 'key', label: 'Routing key', type: 'text', value: key, vhost, suggest: () => exchange === '' && 'queues' },
            { name: 'payload', label: 'Body', type: 'area', rows: 6 },
            {
                name: 'encoding',
                label: 'Body encoding',
                type: 'select',
                options: [
                    ['string', 'Text'],
                    ['base64', 'Base64'],
                ],
            },
            {
                name: 'persistent',
                label: 'Persistent',
                type: 'checkbox',
                value: true,
                help: 'Survives a restart in a durable queue',
            },
            { name: 'properties', label: 'Properties', type: 'pairs', known: PROPERTIES, add: 'Add a property' },
            { name: 'headers', label: 'Headers', type: 'pairs', add: 'Add a header' },
        ],
        async onSubmit(values) {
            const properties = { ...toObject(values.properties), delivery_mode: values.persistent ? 2 : 1 };
            const headers = toObject(values.headers);
            if (Object.keys(headers).length) properties.headers = headers;
            const body = { properties, routing_key: values.key, payload: values.payload, payload_encoding: values.encoding };
            const { routed } = await post(path('exchanges', vhost, exchange || 'amq.default', 'publish'), body);
            if (routed) done(`Published to ${exchange || values.key}`);
            else failed('Publishing', new Error('the message was not routed to any queue'));
        },
    });
