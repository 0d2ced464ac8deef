// The header: cluster name, search, virtual host, refresh interval, colours and current user.

import { h } from '../core/view.js';
import { link } from '../core/router.js';
import { shared } from '../core/shared.js';
import { settings } from '../core/settings.js';
import { icon, logo } from './icons.js';
import { openSearch } from './search.js';

const INTERVALS = [
    [1000, '1 s'],
    [2000, '2 s'],
    [5000, '5 s'],
    [10000, '10 s'],
    [30000, '30 s'],
    [60000, '1 min'],
];

const THEMES = {
    auto: ['half', 'light', 'Theme: system setting'],
    light: ['sun', 'dark', 'Theme: light'],
    dark: ['moon', 'auto', 'Theme: dark'],
};

export function header({ shell, act, user }) {
    return h(
        'header',
        { class: 'head' },
        h(
            'button',
            {
                class: 'button plain icon menu-button',
                type: 'button',
                'aria-label': 'Menu',
                'aria-expanded': String(shell.isMenuOpen),
                'aria-controls': 'menu',
                on: { click: act.toggleMenu },
            },
            icon('menu'),
        ),
        h('a', { class: 'brand', href: link([]), 'aria-label': 'Warren, overview' }, logo(), h('span', {}, 'Warren')),
        h('span', { class: 'cluster-name', title: 'Cluster name' }, shared.overview?.cluster_name ?? ''),
        h('span', { class: 'space' }),
        h(
            'button',
            {
                class: 'button search-button',
                type: 'button',
                'aria-label': 'Search (Ctrl K)',
                'aria-keyshortcuts': 'Control+K Meta+K',
                on: { click: openSearch },
            },
            icon('search'),
            h('span', { class: 'less' }, 'Search '),
            h('kbd', { class: 'less' }, 'Ctrl K'),
        ),
        vhosts(act),
        refreshControl(shell, act),
        themeSwitch(act),
        h('span', { class: 'user', title: 'Logged in as' }, user),
        h(
            'button',
            { class: 'button plain icon', type: 'button', 'aria-label': 'Log out', title: 'Log out', on: { click: act.leave } },
            icon('out'),
        ),
    );
}

function vhosts(act) {
    if (shared.vhosts.length < 2 && !settings.vhost) return null;
    const names = shared.vhosts.includes(settings.vhost) || !settings.vhost ? shared.vhosts : [settings.vhost, ...shared.vhosts];
    return h(
        'label',
        {},
        h('span', { class: 'word' }, 'Virtual host'),
        h(
            'select',
            { value: settings.vhost, 'aria-label': 'Virtual host', on: { change: (event) => act.vhost(event.target.value) } },
            h('option', { value: '' }, 'All'),
            names.map((name) => h('option', { value: name, key: name }, name)),
        ),
    );
}

function refreshControl(shell, act) {
    const state = shell.problem ? 'failing' : settings.isPaused ? 'paused' : '';
    return h(
        'div',
        { class: 'refresh', role: 'group', 'aria-label': 'Automatic refresh' },
        h('span', { class: ['state', state], 'aria-hidden': 'true' }),
        h(
            'select',
            {
                value: String(settings.intervalMs),
                'aria-label': 'Refresh interval',
                title: 'Refresh interval',
                on: { change: (event) => act.interval(Number(event.target.value)) },
            },
            INTERVALS.map(([ms, text]) => h('option', { value: String(ms), key: ms }, text)),
        ),
        h(
            'button',
            {
                class: 'button plain icon',
                type: 'button',
                id: 'pause',
                'aria-pressed': String(settings.isPaused),
                'aria-label': 'Pause automatic refresh',
                title: settings.isPaused ? 'Resume automatic refresh' : 'Pause automatic refresh',
                on: { click: act.pause },
            },
            icon(settings.isPaused ? 'play' : 'pause'),
        ),
        h(
            'button',
            {
                class: 'button plain icon',
                type: 'button',
                'aria-label': 'Refresh now',
                title: 'Refresh now',
                on: { click: act.refresh },
            },
            icon('reload'),
        ),
    );
}

function themeSwitch(act) {
    const [picture, next, label] = THEMES[settings.theme] ?? THEMES.auto;
    return h(
        'button',
        {
            class: 'button plain icon',
            type: 'button',
            id: 'theme',
            'aria-label': label,
            title: label,
            on: { click: () => act.theme(next) },
        },
        icon(picture),
    );
}
