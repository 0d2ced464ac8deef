// A message with its origin, properties, headers and body.

import { h } from '../core/view.js';
import { bytes, count, date, duration, plural, value } from '../core/format.js';
import { tag } from './elements.js';

const HEX_BYTES_MAX = 4096;

/** `extra` is added to the header of the message, for example a checkbox; `action` ends the header. */
export function messageView(message, at, extra, action) {
    const { headers = {}, ...properties } = Array.isArray(message.properties) ? {} : (message.properties ?? {});
    return h(
        'article',
        { class: 'message', 'aria-label': `Message ${at + 1}`, key: `${at} ${message.id}` },
        h(
            'header',
            {},
            extra,
            h('strong', {}, `#${message.id ?? at + 1}`),
            message.state &&
                message.state !== 'ready' &&
                (message.state === 'in_doubt' ? tag('in doubt', 'bad') : tag(message.state, 'warn')),
            h('span', {}, h('span', { class: 'muted' }, 'exchange '), message.exchange || '(default exchange)'),
            h('span', {}, h('span', { class: 'muted' }, 'routing key '), h('code', {}, message.routing_key)),
            message.redelivered && tag('redelivered', 'warn', 'Delivered before'),
            message.delivery_count > 0 && tag(`requeued ${plural(message.delivery_count, 'time')}`, 'warn'),
            h('span', { class: 'muted' }, bytes(message.payload_bytes)),
            message.arrived_ms && h('span', { class: 'muted' }, `arrived ${date(message.arrived_ms)}`),
            message.expires_ms && h('span', { class: 'muted' }, `expires ${date(message.expires_ms)}`),
            message.deliver_at_ms && h('span', {}, `due ${date(message.deliver_at_ms)} (in ${duration(message.remaining_ms)})`),
            message.checks > 0 && h('span', { class: 'muted' }, `checked ${plural(message.checks, 'time')}`),
            message.state === 'pending' && h('span', { class: 'muted' }, `next check ${date(message.next_check_ms)}`),
            action,
        ),
        pairs('Properties', properties),
        pairs('Headers', headers),
        h('pre', { class: 'payload', tabindex: 0, role: 'region', 'aria-label': `Body of message ${at + 1}` }, bodyText(message)),
    );
}

function pairs(title, object) {
    const entries = Object.entries(object);
    return (
        entries.length > 0 &&
        h(
            'div',
            { class: 'row' },
            h('span', { class: 'hint' }, title),
            h(
                'span',
                { class: 'tags' },
                entries.map(([name, content]) => tag(`${name}: ${shown(name, content)}`)),
            ),
        )
    );
}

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
    if (data.length > HEX_BYTES_MAX) lines.push(`… ${count(data.length - HEX_BYTES_MAX)} bytes more`);
    return lines.join('\n');
}
