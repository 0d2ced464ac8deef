// Browsed messages, one line each, which opens to show all of the message. Dead letters are grouped by their reason.

import { h } from '../core/view.js';
import { bytes, clock, count, date } from '../core/format.js';
import { deathText, deathsOf } from './deaths.js';
import { button, disclosure } from './elements.js';
import { messageDetails, messageTags } from './message_view.js';

const PREVIEW_LENGTH_MAX = 200;
/** From this delivery count on, a job can take a message that a consumer has. */
const POISON_DELIVERY_COUNT = 2;

const isSelectable = ({ state, delivery_count: deliveries }) =>
    state === 'unacknowledged' ? deliveries >= POISON_DELIVERY_COUNT : state !== 'dead_lettering';

/**
 * `picked` and `opened` are sets of message IDs, which the list changes before it calls `redraw`. `narrow(headers)` searches
 * the whole queue for messages with these headers, and `actionOf(message)` ends a line.
 */
export function messageList(messages, options) {
    const groups = Map.groupBy(messages.entries(), ([, message]) => deathsOf(message).slice(0, 1).map(deathText).join());
    const hasDeadLetters = groups.size > 1 || !groups.has('');
    return h(
        'div',
        { key: 'list' },
        Array.from(groups, ([title, entries]) => [
            hasDeadLetters &&
                groupHeading(
                    title,
                    entries.map(([, message]) => message),
                    options,
                ),
            entries.map(([at, message]) => line(message, at, options)),
        ]),
    );
}

function checkbox(label, messages, { picked, redraw }) {
    const ids = messages.filter(isSelectable).map(({ id }) => id);
    const pickedCount = ids.filter((id) => picked.has(id)).length;
    const change = () => {
        for (const id of ids) pickedCount === ids.length ? picked.delete(id) : picked.add(id);
        redraw();
    };
    return h('input', {
        type: 'checkbox',
        'aria-label': label,
        checked: pickedCount > 0 && pickedCount === ids.length,
        indeterminate: pickedCount > 0 && pickedCount < ids.length,
        disabled: ids.length === 0,
        title: ids.length === 0 && 'Messages cannot be selected while they are being delivered or dead-lettered',
        on: { change },
    });
}

function groupHeading(reasonText, messages, options) {
    const title = reasonText || 'Not dead-lettered';
    const { 'x-last-death-reason': reason, 'x-last-death-queue': queue } = messages[0].properties?.headers ?? {};
    const narrow = () => options.narrow({ 'x-last-death-reason': reason, 'x-last-death-queue': queue });
    return h(
        'div',
        { class: 'message-group', key: `group ${title}` },
        checkbox(`Select all shown: ${title}`, messages, options),
        h('div', {}, h('h3', {}, title), ' ', h('span', { class: 'hint nowrap' }, `${count(messages.length)} shown`)),
        reasonText !== '' &&
            typeof reason === 'string' &&
            button('Only these', narrow, {
                kind: 'small plain',
                'aria-label': `Only these: ${title}`,
                title: 'Filter the whole queue by this dead-letter reason, so that you can move or delete all matching messages',
            }),
    );
}

/** The time of day for today, and otherwise the date. */
function arrival(ms) {
    const day = (at) => date(at).split(' ')[0];
    return day(ms) === day(Date.now()) ? clock(ms) : day(ms);
}

const preview = ({ payload, payload_encoding: encoding }) =>
    encoding === 'base64' ? '(binary)' : payload.slice(0, PREVIEW_LENGTH_MAX) || '(empty)';

function line(message, at, options) {
    const { id, arrived_ms: arrivedMs } = message;
    const { opened, redraw, actionOf } = options;
    const toggle = () => {
        if (!opened.delete(id)) opened.add(id);
        redraw();
    };
    return h(
        'article',
        { class: 'message-line', 'aria-label': `Message ${at + 1}`, key: `${at} ${id}` },
        h(
            'header',
            {},
            checkbox(`Select message ${id}`, [message], options),
            disclosure(
                opened.has(id),
                toggle,
                h('span', { class: 'time' }, arrivedMs && arrival(arrivedMs)),
                h('span', { class: 'key' }, message.routing_key),
                h('code', { class: 'preview' }, preview(message)),
                h('span', { class: 'tags' }, messageTags(message)),
                h('span', { class: 'size less' }, bytes(message.payload_bytes)),
            ),
            actionOf(message),
        ),
        opened.has(id) && messageDetails(message, at),
    );
}
