// Notifications about successful and failed actions. Failures stay until they are closed.

import { build, h } from '../core/view.js';
import { icon } from './icons.js';

const SUCCESS_MS = 5000;
const TOASTS_MAX = 5;

/** Shows that an action succeeded. With a `detail`, there is more time to read it. */
export function done(text, detail = '') {
    const node = show(text, detail, 'status');
    setTimeout(() => node.remove(), detail ? 2 * SUCCESS_MS : SUCCESS_MS);
}

/** Shows a failed action and the reason: `failed('Declare queue orders', error)`. */
export function failed(action, error) {
    if (error?.name === 'AbortError') return;
    const reason = error?.status ? `${error.message} (${error.status}, ${error.request})` : (error?.message ?? String(error));
    show(`${action} failed`, reason, 'alert');
}

function show(text, reason, role) {
    const region = document.getElementById('toasts');
    const node = build(
        h(
            'div',
            { class: ['toast', role === 'alert' && 'bad'], role },
            h('strong', {}, text),
            h(
                'button',
                {
                    class: 'button plain small icon',
                    type: 'button',
                    'aria-label': 'Close this message',
                    on: { click: () => node.remove() },
                },
                icon('close', 14),
            ),
            reason && h('div', { class: 'reason' }, reason),
        ),
    );
    while (region.children.length >= TOASTS_MAX) region.firstElementChild.remove();
    region.append(node);
    return node;
}

/** Announces a text to screen readers. */
export function announce(text) {
    document.getElementById('announcements').textContent = text;
}

/** Runs an action of the API and shows the result. Returns whether it succeeded. */
export async function attempt(action, run, success) {
    try {
        await run();
    } catch (error) {
        failed(action, error);
        return false;
    }
    if (success) done(success);
    return true;
}
