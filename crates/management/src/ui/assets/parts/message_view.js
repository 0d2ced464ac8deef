// A message with its origin, properties, headers and body.

import { h } from '../core/view.js';
import { bytes, count, date, duration, plural, value } from '../core/format.js';
import { deathHistory, deathsOf } from './deaths.js';
import { definitionList, tag } from './elements.js';

const HEX_BYTES_MAX = 4096;
const DEATH_HEADER = /^x-(death|(first|last)-death-(reason|queue|exchange))$/;

const STATES = {
    unacknowledged: ['unacked', 'accent', 'Delivered to a consumer, but not yet acknowledged'],
    delayed: ['retry delay', 'warn', 'Waiting for its retry delay to end'],
    dead_lettering: ['being dead-lettered', 'warn'],
    in_doubt: ['in doubt', 'bad'],
};

/** The state of a message unless it is ready, and its earlier deliveries. */
export const messageTags = ({
    state,
    delivery_count: deliveries,
    redelivered,
    deliver_at_ms: dueMs,
    remaining_ms: remainingMs,
}) => [
    dueMs ? tag(`due in ${duration(remainingMs)}`) : state && state !== 'ready' && tag(...(STATES[state] ?? [state, 'warn'])),
    deliveries > 0
        ? tag(`delivery count ${count(deliveries)}`, 'warn', `Returned to the queue ${plural(deliveries, 'time')}`)
        : redelivered && tag('redelivered', 'warn', 'Delivered before'),
];

/** `extra` begins the header of the message, for example with the place where it was found. */
export const messageView = (message, at, extra) =>
    h(
        'article',
        { class: 'message', 'aria-label': `Message ${at + 1}`, key: `${at} ${message.id}` },
        h('header', {}, extra ?? h('strong', {}, `Message ${at + 1}`), messageTags(message)),
        messageDetails(message, at),
    );

export function messageDetails(message, at) {
    const { headers = {}, ...properties } = Array.isArray(message.properties) ? {} : (message.properties ?? {});
    const deaths = deathsOf(message);
    // The history says the same as the headers from which it is made.
    const otherHeaders = Object.entries(headers).filter(([name]) => deaths.length === 0 || !DEATH_HEADER.test(name));
    return h(
        'div',
        { class: 'message-details' },
        definitionList([
            ['Exchange', message.exchange || '(default exchange)'],
            ['Routing key', h('code', {}, message.routing_key)],
            message.arrived_ms && ['Arrived', date(message.arrived_ms)],
            message.expires_ms && ['Expires', date(message.expires_ms)],
            message.deliver_at_ms && ['Due', date(message.deliver_at_ms)],
            message.checks > 0 && ['Checked', plural(message.checks, 'time')],
            message.state === 'pending' && ['Next check', date(message.next_check_ms)],
            pairs('Properties', Object.entries(properties)),
            pairs('Headers', otherHeaders),
            deaths.length > 0 && ['History', deathHistory(deaths)],
            ['Size', bytes(message.payload_bytes)],
            ['Internal ID', message.id],
        ]),
        h('pre', { class: 'payload', tabindex: 0, role: 'region', 'aria-label': `Body of message ${at + 1}` }, bodyText(message)),
    );
}

const pairs = (title, entries) =>
    entries.length > 0 && [
        title,
        h(
            'span',
            { class: 'tags' },
            entries.map(([name, content]) => tag(`${name}: ${shown(name, content)}`)),
        ),
    ];

const shown = (name, content) =>
    name === 'timestamp' && Number.isInteger(content) ? `${content} (${date(content * 1000)})` : value(content);

function bodyText({ payload, payload_encoding: encoding }) {
    if (encoding === 'base64') return hex(payload);
    if (/^\s*[{[]/.test(payload)) {
        try {
            return JSON.stringify(JSON.parse(payload), null, 2);
        } catch {
            // not JSON
        }
    }
    return payload === '' ? '(empty)' : payload;
}

/** Formats binary data as a hex dump with sixteen bytes per line. */
function hex(base64) {
    const data = Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
    const lines = [];
    for (let at = 0; at < Math.min(data.length, HEX_BYTES_MAX); at += 16) {
        const part = Array.from(data.slice(at, at + 16));
        const numbers = part.map((byte) => byte.toString(16).padStart(2, '0')).join(' ');
        const text = part.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : '·')).join('');
        lines.push(`${at.toString(16).padStart(6, '0')}  ${numbers.padEnd(48)} ${text}`);
    }
    if (data.length > HEX_BYTES_MAX) lines.push(`… ${count(data.length - HEX_BYTES_MAX)} more bytes`);
    return lines.join('\n');
}
