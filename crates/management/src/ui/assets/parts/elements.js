// Small elements that many pages use.

import { h } from '../core/view.js';
import { link, updateQuery } from '../core/router.js';
import { remember, settings } from '../core/settings.js';
import { defaultVhost, shared } from '../core/shared.js';
import { RANGES } from '../core/samples.js';
import { value } from '../core/format.js';
import { icon } from './icons.js';

/** The heading of a page with its breadcrumbs and actions. `crumbs` are `[title, segments]`. */
export function heading(title, { crumbs, beside, actions } = {}) {
    return h(
        'div',
        { class: 'title' },
        crumbs &&
            h(
                'nav',
                { class: 'crumbs', 'aria-label': 'Breadcrumbs' },
                h(
                    'ul',
                    {},
                    crumbs.map(([text, segments]) => h('li', {}, segments ? h('a', { href: link(segments) }, text) : text)),
                ),
            ),
        h('h1', { tabindex: -1 }, title),
        beside,
        actions && h('div', { class: 'actions' }, actions),
    );
}

export function card(title, { actions, beside, label, id } = {}, ...content) {
    return h(
        'section',
        { class: 'card', 'aria-label': label ?? title, id, key: id ?? title },
        h('header', {}, h('h2', {}, title), beside, actions && h('div', { class: 'actions' }, actions)),
        content,
    );
}

/** A warning above the content of a page. */
export const notice = (key, text) => h('div', { class: 'notice', role: 'status', key }, h('p', {}, text));

/** Placeholder while data is loading. */
export const loading = (page) => h('div', { class: 'empty' }, page.hasFailed ? 'No data.' : 'Loading…');

export const button = (text, click, { kind = '', disabled, title, ...rest } = {}) =>
    h('button', { class: ['button', kind], type: 'button', disabled, title, on: { click }, ...rest }, text);

/** A line that shows or hides the details below it. */
export const disclosure = (isOpen, click, ...content) =>
    h(
        'button',
        { class: 'disclosure', type: 'button', 'aria-expanded': String(isOpen), on: { click } },
        icon(isOpen ? 'down' : 'right', 14),
        content,
    );

export const tag = (text, kind = '', title) => h('span', { class: ['tag', kind], title }, text);

/** Shows a remedy of the broker, which puts commands between backticks. */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, at) => (at % 2 === 1 ? h('code', {}, part) : part));

/** A coloured dot and a word; the colour alone would not be accessible. */
export const state = (text, kind) =>
    h('span', { class: 'state' }, h('span', { class: ['dot', kind], 'aria-hidden': 'true' }), text);

/** A list of names and values in two columns. Pairs without a value are omitted. */
export const definitionList = (pairs) =>
    h(
        'dl',
        { class: 'facts' },
        pairs
            .filter(Boolean)
            .map(([name, ...given]) => given[0] !== undefined && given[0] !== null && [h('dt', {}, name), h('dd', {}, given)]),
    );

export const tiles = (list) =>
    h(
        'dl',
        { class: 'tiles' },
        list.map(({ name, text, more, color, href }) =>
            h(
                'div',
                { class: 'card tile' },
                h('dt', {}, color && h('span', { class: ['swatch', `c${color}`] }), href ? h('a', { href }, name) : name),
                h('dd', {}, text, more && [' ', h('span', { class: 'more' }, more)]),
            ),
        ),
    );

/** The arguments of a declared object as tags. */
export const argumentTags = (given) =>
    Object.entries(given ?? {}).map(([name, content]) => h('span', { class: 'tag', key: name }, `${name}: ${value(content)}`));

/** Selects the time range of the charts on a page. */
export function rangePicker(page) {
    const pick = (event) => {
        remember({ rangeSeconds: Number(event.target.value) });
        page.redraw();
        page.reload();
    };
    return h(
        'label',
        { class: 'check muted' },
        'Charts',
        h(
            'select',
            { value: String(settings.rangeSeconds), on: { change: pick } },
            RANGES.map(([seconds, name]) => h('option', { value: String(seconds) }, name)),
        ),
    );
}

/** A thin bar that shows a part of a whole. */
export function meter(part, whole, isBad) {
    const share = whole > 0 ? Math.min(1, Math.max(0, part / whole)) : 0;
    return h(
        'svg',
        { class: ['meter', isBad && 'bad'], viewBox: '0 0 100 4', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
        h('rect', { width: 100 * share, height: 4 }),
    );
}

/** A search field for the query parameter `name`. */
export const filterField = (page, label, placeholder = 'Filter by name') =>
    h('input', {
        type: 'search',
        value: page.query.name ?? '',
        placeholder,
        'aria-label': label,
        'aria-keyshortcuts': '/',
        autocomplete: 'off',
        spellcheck: 'false',
        on: { input: (event) => updateQuery({ name: event.target.value, page: '' }) },
    });

/** Selects the value of a query parameter. `options` are `[value, text]`. */
export const queryPicker = (label, parameter, current, options) =>
    h(
        'label',
        { class: 'check muted nowrap' },
        label,
        h(
            'select',
            { on: { change: (event) => updateQuery({ [parameter]: event.target.value }) } },
            options.map(([option, text]) => h('option', { value: option, key: option, selected: option === current }, text)),
        ),
    );

/** Returns the virtual host of a page that shows only one; undefined if the user has none. */
export const vhostOf = (page) => page.query.vhost ?? defaultVhost();

export const vhostPicker = (page) =>
    shared.vhosts.length > 1 &&
    queryPicker(
        'In virtual host',
        'vhost',
        vhostOf(page),
        shared.vhosts.map((name) => [name, name]),
    );
