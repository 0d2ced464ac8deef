// Display settings of this browser. They contain nothing secret; for credentials see session.js.

const KEY = 'warren.settings';
const DEFAULTS = { theme: 'auto', intervalMs: 5000, isPaused: false, rangeSeconds: 60, pageSize: 100, vhost: '' };

export const settings = { ...DEFAULTS, ...stored() };

function stored() {
    try {
        return JSON.parse(localStorage.getItem(KEY)) ?? {};
    } catch {
        return {}; // storage may be disabled or contain data of an older version
    }
}

export function remember(changes) {
    Object.assign(settings, changes);
    try {
        localStorage.setItem(KEY, JSON.stringify(settings));
    } catch {
        // the setting is lost after a reload
    }
    applyTheme();
}

export function applyTheme() {
    const root = document.documentElement;
    if (settings.theme === 'auto') delete root.dataset.theme;
    else root.dataset.theme = settings.theme;
}
