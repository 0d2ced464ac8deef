// Converts data of the API to points of a chart. Without a history in the API, values are recorded while the page is
// open.

import { brokerTimeMs } from './api.js';
import { settings } from './settings.js';

/** Time ranges of charts, and the distance of the samples that the API keeps for each, in seconds. */
export const RANGES = [
    [60, 'last minute', 5],
    [600, 'last 10 minutes', 20],
    [3600, 'last hour', 60],
    [28800, 'last 8 hours', 600],
];

const stepSeconds = () => (RANGES.find(([seconds]) => seconds === settings.rangeSeconds) ?? RANGES[0])[2];

/** The time axis of all charts on the page, so that events can be compared between them. */
export const timeAxis = () => ({ from: brokerTimeMs() - 1000 * settings.rangeSeconds, to: brokerTimeMs() });

/** Returns query parameters for histories of these kinds: `lengths`, `msg_rates`, `data_rates`, `node_stats`. */
export const historyOf = (...kinds) =>
    Object.fromEntries(
        kinds.flatMap((kind) => [
            [`${kind}_age`, settings.rangeSeconds],
            [`${kind}_incr`, stepSeconds()],
        ]),
    );

/** Converts a counter to its increase per second. The API returns the newest sample first. */
export function ratePoints(details) {
    const samples = details?.samples ?? [];
    const points = [];
    for (let at = samples.length - 2; at >= 0; at -= 1) {
        const [newer, older] = [samples[at], samples[at + 1]];
        const seconds = (newer.timestamp - older.timestamp) / 1000;
        if (seconds <= 0) continue;
        // A counter starts at zero after a restart of its node.
        const v = Math.max(0, (newer.sample - older.sample) / seconds);
        if (points.length === 0) points.push({ t: older.timestamp, v });
        points.push({ t: newer.timestamp, v });
    }
    return points;
}

/** Converts the history of a value such as a number of messages. */
export function levelPoints(details) {
    return (details?.samples ?? []).map(({ sample, timestamp }) => ({ t: timestamp, v: sample })).reverse();
}

const POINTS_MAX = 2000;
/** Recorded points have a gap between them after this many refresh intervals without data. */
const GAP_INTERVALS = 4;
const recorded = new Map();

/** Records a value without a history in the API. Returns the recorded points in the resolution of the page. */
export function record(name, value, t = brokerTimeMs()) {
    if (!recorded.has(name)) recorded.set(name, []);
    const points = recorded.get(name);
    const passedMs = t - (points.at(-1)?.t ?? -Infinity);
    const isAfterGap = passedMs > Math.max(GAP_INTERVALS * settings.intervalMs, 15000);
    if (typeof value === 'number' && passedMs >= 500) points.push({ t, v: value, isAfterGap });
    if (points.length > POINTS_MAX) points.splice(0, points.length - POINTS_MAX);
    return averages(points, 1000 * stepSeconds());
}

function averages(points, stepMs) {
    const steps = [];
    for (const point of points) {
        if (point.isAfterGap || Math.floor(point.t / stepMs) !== Math.floor(steps.at(-1)?.[0].t / stepMs)) steps.push([]);
        steps.at(-1).push(point);
    }
    return steps.map((step) => ({ ...step[0], t: step.at(-1).t, v: step.reduce((sum, { v }) => sum + v, 0) / step.length }));
}

/** Returns the history of the API if it has one, otherwise the recorded points. */
export const either = (fromApi, recorded) => (fromApi.length > 1 ? fromApi : recorded);

/** Subtracts the messages of streams and delay queues from totals and their histories. They count as ready, but wait for no consumer. */
export function backlogOf(totals = {}) {
    const kept = totals.messages_outside_backlog_details?.samples ?? [];
    const subtract = (one, at) => ({ ...one, sample: Math.max(0, one.sample - (kept[at]?.sample ?? 0)) });
    const fields = ['messages', 'messages_ready'].flatMap((field) => [
        [field, (totals[field] ?? 0) - (totals.messages_outside_backlog ?? 0)],
        [`${field}_details`, { samples: totals[`${field}_details`]?.samples?.map(subtract) }],
    ]);
    return { ...totals, ...Object.fromEntries(fields) };
}
