// Converts data of the API to points of a chart. Without a history in the API, values are recorded while the page is
// open.

import { settings } from './settings.js';

/** Time ranges of charts in seconds. The API keeps no older samples. */
export const RANGES = [
    [60, 'last minute'],
    [600, 'last 10 minutes'],
    [3600, 'last hour'],
    [28800, 'last 8 hours'],
];

/**
 * Returns query parameters for histories of these kinds: `lengths`, `msg_rates`, `data_rates`, `node_stats`. They include
 * samples before the range, so that a line begins at the left edge. Older samples are further apart than the increment.
 */
export const historyOf = (...kinds) =>
    Object.fromEntries(
        kinds.flatMap((kind) => [
            [`${kind}_age`, (settings.rangeSeconds * 6) / 5],
            [`${kind}_incr`, 5],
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

/** Records a value without a history in the API. Returns all recorded points. */
export function record(name, value, t = Date.now()) {
    if (!recorded.has(name)) recorded.set(name, []);
    const points = recorded.get(name);
    const passedMs = t - (points.at(-1)?.t ?? -Infinity);
    const isAfterGap = passedMs > Math.max(GAP_INTERVALS * settings.intervalMs, 15000);
    if (typeof value === 'number' && passedMs >= 500) points.push({ t, v: value, isAfterGap });
    if (points.length > POINTS_MAX) points.splice(0, points.length - POINTS_MAX);
    return points;
}

/** Returns the history of the API if it has one, otherwise the recorded points. */
export const either = (fromApi, recorded) => (fromApi.length > 1 ? fromApi : [...recorded]);
