// The form that selects messages for a search or a job.

import { makeForm, toTexts } from './form.js';
import { isStream } from './stream.js';

const COUNTS = ['10', '25', '50', '100', '250'];

const FIELDS = [
    { name: 'count', label: 'Show', type: 'select', options: COUNTS, value: '50' },
    { name: 'text', label: 'Body contains', type: 'text' },
    { name: 'routing_key', label: 'Routing key', type: 'text', help: '* matches any text' },
    { name: 'exchange', label: 'Exchange', type: 'text' },
    { name: 'headers', label: 'Headers', type: 'pairs', add: 'Add a header', help: '* matches any text in values' },
    {
        name: 'properties',
        label: 'Properties',
        type: 'pairs',
        add: 'Add a property',
        known: ['message_id', 'correlation_id', 'content_type', 'type', 'app_id', 'user_id', 'reply_to', 'priority'].map(
            (name) => ({ name, type: 'text' }),
        ),
    },
];

export const notNegative = (text) => (text.startsWith('-') ? 'Enter 0 or more' : '');

const STREAM_FIELDS = [
    { name: 'from_offset', label: 'From offset', type: 'number', check: notNegative },
    { name: 'before_offset', label: 'Before offset', type: 'number', check: notNegative },
    { name: 'since_ms', label: 'Arrived since', type: 'time' },
    { name: 'before_ms', label: 'Arrived before', type: 'time' },
];

/** `queue()` returns the queue as it was last loaded. Without it, the messages are those of a delayed exchange. */
export function messageFilter(queue, redraw) {
    const special = [
        { name: 'delayId', label: 'Delay ID', type: 'text', when: () => !queue },
        { name: 'tenant', label: 'Tenant', type: 'text', when: () => queue?.().tenants },
        ...STREAM_FIELDS.map((field) => ({ ...field, when: () => isStream(queue?.()) })),
    ];
    const form = makeForm([FIELDS[0], ...special, ...FIELDS.slice(1)], redraw);
    const initial = { ...form.values };

    /** Returns the filter as the API expects it; empty if no fields are set. */
    function filter() {
        const { text, routing_key, exchange, tenant, delayId, headers, properties } = form.values;
        // This runs with each redraw, so a list may be incomplete.
        const wanted = {
            text,
            routing_key,
            exchange,
            tenant,
            headers: { ...toTexts(headers), ...(delayId && { 'x-delay-id': delayId }) },
            properties: toTexts(properties),
        };
        for (const field of STREAM_FIELDS) {
            const given = form.values[field.name];
            if (given) wanted[field.name] = field.type === 'time' ? Date.parse(given) : Number(given);
        }
        return Object.fromEntries(
            Object.entries(wanted).filter(([, value]) =>
                typeof value === 'object' ? Object.keys(value).length > 0 : value !== '',
            ),
        );
    }

    const clear = () => Object.assign(form.values, initial, { count: form.values.count });

    return { form, filter, clear };
}
