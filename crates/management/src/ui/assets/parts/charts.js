// Charts that several pages share, built from fields of the API.

import { chart } from './chart.js';
import { either, levelPoints, ratePoints, record, backlogOf } from '../core/samples.js';

/** The rate of a counter of `message_stats`, such as `publish`; `key` identifies the object. */
export function rateLine(stats, field, name, color, key) {
    const details = stats?.[`${field}_details`];
    const now = details?.rate ?? (stats ? 0 : undefined);
    const recorded = record(`${key}.${field}`, now);
    return { name, color, points: either(ratePoints(details), recorded), now };
}

/** A value with its history, such as `messages_ready`. */
export function levelLine(totals, field, name, color, key) {
    const now = totals?.[field] ?? 0;
    const recorded = record(`${key}.${field}`, now);
    return { name, color, points: either(levelPoints(totals?.[`${field}_details`]), recorded), now };
}

/** Counters of `message_stats`. Most of them are only shown if they are not zero. */
const RATE_FIELDS = [
    ['publish', 'Publish', 1],
    ['deliver_get', 'Deliver', 3],
    ['ack', 'Ack', 5],
    ['confirm', 'Confirm', 4],
    ['redeliver', 'Redeliver', 2],
    ['reject', 'Reject', 6],
    ['dead_letter', 'Dead letters', 4],
    ['return_unroutable', 'Unroutable, returned', 6],
    ['drop_unroutable', 'Unroutable, dropped', 6],
];
const ALWAYS = new Set(['publish', 'deliver_get', 'ack', 'publish_in', 'publish_out']);

export function messageRates(stats, key, title = 'Message rates', fields = RATE_FIELDS) {
    const isUsed = (field) => stats?.[field] > 0 || stats?.[`${field}_details`]?.avg > 0 || stats?.[`${field}_details`]?.rate > 0;
    const shown = fields.filter(([field]) => ALWAYS.has(field) || isUsed(field));
    return chart({
        title,
        unit: 'rate',
        series: shown.map(([field, name, color]) => rateLine(stats ?? {}, field, name, color, key)),
    });
}

export const retainedMessages = (stream, key) =>
    chart({ title: 'Retained messages', unit: 'count', series: [levelLine(stream, 'messages', 'Total', 5, key)] });

export function queuedMessages(all, key, title = 'Queued messages') {
    const totals = backlogOf(all);
    const delayed = levelLine(totals, 'messages_delayed', 'Retry delay', 4, key);
    return chart({
        title,
        unit: 'count',
        series: [
            levelLine(totals, 'messages_ready', 'Ready', 2, key),
            levelLine(totals, 'messages_unacknowledged', 'Unacked', 3, key),
            (delayed.now > 0 || delayed.points.some(({ v }) => v > 0)) && delayed,
            levelLine(totals, 'messages', 'Total', 5, key),
        ].filter(Boolean),
    });
}

/** Bytes received from clients and sent to them. */
export const traffic = (counters, key) =>
    chart({
        title: 'Traffic',
        unit: 'bytesRate',
        series: [rateLine(counters, 'recv_oct', 'Received', 1, key), rateLine(counters, 'send_oct', 'Sent', 3, key)],
    });
