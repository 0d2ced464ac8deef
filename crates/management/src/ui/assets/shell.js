// The frame around every page: header, menu, content and automatic refresh.

import { h, render } from './core/view.js';
import { here, link, updateQuery } from './core/router.js';
import { forgetAll, shared, loadQueueSettings, loadShared, loadVhosts } from './core/shared.js';
import { may, userName } from './core/session.js';
import { refreshing } from './core/refresh.js';
import { remember, settings } from './core/settings.js';
import { PAGES, pageAt } from './pages.js';
import { header } from './parts/header.js';
import { icon } from './parts/icons.js';
import { openSearch } from './parts/search.js';
import { announce } from './parts/toast.js';
import { count } from './core/format.js';

let shell = null;

export function startShell(app, leave) {
    shell = { app, leave, open: null, problem: null, isMenuOpen: false, updatedAt: 0 };
    window.addEventListener('hashchange', onAddress);
    window.addEventListener('keydown', onKey);
    onAddress();
}

export function stopShell() {
    if (!shell) return;
    window.removeEventListener('hashchange', onAddress);
    window.removeEventListener('keydown', onKey);
    shell.open?.refresher?.close();
    for (const dialog of document.querySelectorAll('dialog')) dialog.remove();
    forgetAll();
    shell = null;
}

/** Handles a changed address: opens another page, or passes the new query to the current one. */
async function onAddress() {
    const { segments, query } = here();
    const address = segments.join('/');
    const open = shell.open;
    if (open && open.address === address && open.view) {
        open.page.query = query;
        open.view.onQuery?.();
        draw();
        return open.refresher.now();
    }
    open?.refresher?.close();
    open?.view?.close?.();
    await openPage(segments, query, address);
}

async function openPage(segments, query, address) {
    const found = pageAt(segments);
    const isFirst = !shell.open;
    const open = { address, found, page: null, view: null, refresher: null };
    shell.open = open;
    shell.problem = null;
    shell.isMenuOpen = false;
    if (found && may(found.page.needs)) {
        const module = await found.page.load().catch((error) => ({ error }));
        if (shell?.open !== open) return;
        // After an upgrade, the server may no longer have this file.
        if (module.error) {
            shell.problem = new Error('a script could not be loaded; reload the page');
            return draw();
        }
        const isOpen = () => shell?.open === open;
        open.page = { ...found.parameters, query, isOpen, redraw: () => isOpen() && draw(), reload: () => open.refresher?.now() };
        try {
            open.view = module.open(open.page);
        } catch (error) {
            shell.problem = error;
            return draw();
        }
        open.refresher = refreshing(
            (signal) => load(open, signal),
            (problem) => onLoaded(open, problem),
        );
    }
    draw();
    document.title = `${pageTitle(open)} – Warren`;
    if (isFirst) return;
    window.scrollTo(0, 0);
    document.querySelector('main h1')?.focus();
    announce(pageTitle(open));
}

async function load(open, signal) {
    const overview = open.view.wantsOverview ? null : loadShared(signal);
    await Promise.all([open.view.load?.(signal), overview, loadVhosts(signal), loadQueueSettings(signal)]);
}

function onLoaded(open, problem) {
    if (shell?.open !== open) return;
    if (problem?.isLoginLost) return shell.leave('Your session is no longer valid. Please log in again.');
    shell.problem = problem;
    open.page.hasFailed = Boolean(problem);
    open.isLoaded = true;
    if (!problem) shell.updatedAt = Date.now();
    draw();
}

const pageTitle = (open) => open.view?.title ?? (open.found ? (open.found.page.title ?? 'Access denied') : 'Not found');

function draw() {
    if (!shell) return;
    const { open } = shell;
    render(
        shell.app,
        h('a', { class: 'skip', href: '#content', on: { click: skip } }, 'Skip to content'),
        h(
            'div',
            { class: 'frame', key: 'frame' },
            header({
                shell,
                act: { toggleMenu, pause, interval, theme, vhost, refresh, leave: () => shell.leave() },
                user: userName(),
            }),
            menu(open),
            content(open),
        ),
    );
}

function skip(event) {
    event.preventDefault();
    document.querySelector('main h1')?.focus();
}

function menu(open) {
    const groups = new Map();
    for (const page of PAGES) {
        if (!page.menu || !may(page.needs)) continue;
        if (!groups.has(page.menu)) groups.set(page.menu, []);
        groups.get(page.menu).push(page);
    }
    const current = open.found?.page.under ?? open.found?.page.name;
    return h(
        'nav',
        { class: ['side', shell.isMenuOpen && 'open'], id: 'menu', 'aria-label': 'Pages' },
        Array.from(groups, ([title, pages]) => [
            h('h2', {}, title),
            h(
                'ul',
                {},
                pages.map((page) => menuItem(page, current === page.name)),
            ),
        ]),
    );
}

function menuItem(page, isCurrent) {
    const total = shared.overview?.object_totals?.[page.name];
    return h(
        'li',
        { key: page.name },
        h(
            'a',
            { href: link(page.at), 'aria-current': isCurrent && 'page' },
            icon(page.name),
            h('span', {}, page.label ?? page.title),
            total > 0 && h('span', { class: 'count' }, count(total)),
        ),
    );
}

function content(open) {
    return h(
        'main',
        {
            id: 'content',
            key: open.address,
            'data-page': open.address,
            'aria-busy': String(Boolean(open.view) && !open.isLoaded),
        },
        problemNotice(),
        relatedPages(open.found?.page),
        body(open),
    );
}

/** Returns the tabs for the pages that share an entry of the menu. */
function relatedPages(current) {
    if (!current?.title) return null;
    const main = current.under ?? current.name;
    const others = PAGES.filter((page) => page.under === main && page.title);
    const pages = [PAGES.find((page) => page.name === main), ...others].filter((page) => may(page.needs));
    const tab = (page) => h('a', { href: link(page.at), 'aria-current': page === current && 'page', key: page.name }, page.title);
    return pages.length > 1 && h('nav', { class: 'tabs', 'aria-label': 'Related pages', key: 'related' }, pages.map(tab));
}

function problemNotice() {
    const { problem } = shell;
    if (!problem) return null;
    // The key prevents that the notice is merged with another element when it appears or disappears.
    return h(
        'div',
        { class: 'notice bad', role: 'alert', key: 'problem' },
        `Refresh failed: ${problem.message}${problem.request ? ` (${problem.request})` : ''}`,
    );
}

function body(open) {
    if (open.view) return open.view.view();
    const heading = h(
        'h1',
        { tabindex: -1 },
        open.found ? (open.found.page.title ?? open.found.parameters.name) : 'Page not found',
    );
    if (open.found && !may(open.found.page.needs))
        return [h('div', { class: 'title' }, heading), h('p', {}, `This page requires the user tag “${open.found.page.needs}”.`)];
    return h('div', { class: 'title' }, heading);
}

// Actions of the header.

function toggleMenu() {
    shell.isMenuOpen = !shell.isMenuOpen;
    draw();
}

function pause() {
    remember({ isPaused: !settings.isPaused });
    announce(settings.isPaused ? 'Automatic refresh paused' : 'Automatic refresh resumed');
    if (settings.isPaused) shell.open.refresher?.plan();
    else shell.open.refresher?.now();
    draw();
}

function refresh() {
    shell.open.refresher?.now();
}

function interval(ms) {
    remember({ intervalMs: ms });
    shell.open.refresher?.plan();
    draw();
}

function theme(value) {
    remember({ theme: value });
    draw();
}

function vhost(value) {
    remember({ vhost: value });
    if (here().query.vhost) updateQuery({ vhost: '' });
    shell.open.view?.onQuery?.();
    draw();
    refresh();
}

/** Ctrl-K opens the search and `/` focuses the filter of a list, as in many other tools. */
function onKey(event) {
    if (/^k$/i.test(event.key) && (event.ctrlKey || event.metaKey) && !event.shiftKey && !event.altKey) {
        event.preventDefault();
        return openSearch();
    }
    if (
        event.key !== '/' ||
        event.ctrlKey ||
        event.metaKey ||
        event.altKey ||
        /^(INPUT|TEXTAREA|SELECT)$/.test(event.target.tagName) ||
        document.querySelector('dialog[open]')
    )
        return;
    const filter = document.querySelector('main input[type="search"]');
    if (!filter) return;
    event.preventDefault();
    filter.focus();
    filter.select();
}
