// Reloads the data of a page regularly, except while refresh is paused or the tab is hidden. Requests never overlap.

import { settings } from './settings.js';

/** Calls `load(signal)` immediately and then at each interval, and `onLoaded(error)` after each call. */
export function refreshing(load, onLoaded) {
    const stop = new AbortController();
    let timer = 0;
    let isLoading = false;
    let isRequested = false;

    async function once() {
        clearTimeout(timer);
        if (isLoading) {
            isRequested = true;
            return;
        }
        isLoading = true;
        isRequested = false;
        let problem = null;
        try {
            await load(stop.signal);
        } catch (error) {
            problem = error;
        }
        isLoading = false;
        if (stop.signal.aborted) return;
        try {
            onLoaded(problem);
        } finally {
            // After an error while drawing, the next refresh may succeed.
            if (isRequested) await once();
            else plan();
        }
    }

    function plan() {
        clearTimeout(timer);
        if (!stop.signal.aborted && !settings.isPaused && !document.hidden) timer = setTimeout(once, settings.intervalMs);
    }

    const onVisibilityChange = () => (document.hidden ? clearTimeout(timer) : !settings.isPaused && once());
    document.addEventListener('visibilitychange', onVisibilityChange);
    once();

    return {
        now: once,
        plan,
        close() {
            clearTimeout(timer);
            stop.abort();
            document.removeEventListener('visibilitychange', onVisibilityChange);
        },
    };
}

/** After a request for which the broker examines all objects, a page waits this many times as long before the next. */
const PAUSE_FACTOR = 3;

/** Wraps a `load` that can take seconds, and for which the page does not wait. `failure()` is the error of its last run. */
export function inBackground(page, load) {
    let nextAtMs = 0;
    let failure = null;
    async function refresh(...given) {
        const startedMs = performance.now();
        if (startedMs < nextAtMs) return;
        nextAtMs = Infinity;
        try {
            await load(...given);
            failure = null;
        } catch (error) {
            failure = error;
        }
        nextAtMs = startedMs + PAUSE_FACTOR * (performance.now() - startedMs);
        page.redraw();
    }
    return { refresh, failure: () => failure };
}
