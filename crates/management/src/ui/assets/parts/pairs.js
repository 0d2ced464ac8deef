// The field of a form for arguments and headers: rows with a name, a type and a value.

import { h } from '../core/view.js';
import { nameSuggestions } from './suggestions.js';

/** Attributes of an input whose text the browser must not correct or complete. */
export const plain = { autocomplete: 'off', autocapitalize: 'none', spellcheck: 'false' };

const TYPES = [
    ['text', 'Text'],
    ['number', 'Number'],
    ['boolean', 'Boolean'],
    ['json', 'List or object'],
];

/** A list of choices has no empty value, so it begins with the example or its first choice. */
function initialText({ type, options, example }) {
    if (type === 'boolean') return 'true';
    return options ? (example ?? options[0]) : '';
}

/** Names with typed values. `field.known` contains the type, options and help text of known names. */
export function pairs(field, common, value, change) {
    const known = (name) => field.known?.find((one) => one.name === name);
    const edit = (at, changes) => change(value.map((pair, index) => (index === at ? { ...pair, ...changes } : pair)));
    const rename = (at, name) => {
        const found = known(name);
        edit(at, found ? { name, type: found.type, text: initialText(found) } : { name });
    };
    const add = () => {
        change([...value, { name: '', type: 'text', text: '' }]);
        document.getElementById(`${common.id}-${value.length}`)?.focus();
    };
    const drop = (at) => {
        change(value.filter((_, index) => index !== at));
        document.getElementById(`${common.id}-add`)?.focus();
    };
    return h(
        'div',
        { class: 'pairs', id: common.id, tabindex: -1 },
        field.known &&
            h(
                'datalist',
                { id: `${common.id}-names` },
                field.known.map((one) => h('option', { value: one.name }, one.help)),
            ),
        value.map((pair, at) =>
            pairView({
                pair,
                at,
                id: `${common.id}-${at}`,
                names: field.known && `${common.id}-names`,
                found: known(pair.name),
                vhost: field.vhost,
                edit,
                rename,
                drop,
            }),
        ),
        h(
            'div',
            {},
            h(
                'button',
                { class: 'button small', type: 'button', id: `${common.id}-add`, on: { click: add } },
                field.add ?? 'Add an argument',
            ),
        ),
    );
}

function pairView({ pair, at, id, names, found, vhost, edit, rename, drop }) {
    const choices = pair.type === 'boolean' ? ['true', 'false'] : found?.options;
    const list = vhost && found?.kind && `${id}-list`;
    const label = pair.name || `argument ${at + 1}`;
    return h(
        'div',
        { class: 'pair', key: at },
        h('input', {
            ...plain,
            type: 'text',
            id,
            list: names,
            value: pair.name,
            placeholder: 'Name',
            'aria-label': `Name of argument ${at + 1}`,
            on: { input: (event) => rename(at, event.target.value) },
        }),
        h(
            'select',
            {
                value: pair.type,
                'aria-label': `Type of ${label}`,
                on: {
                    change: (event) =>
                        edit(at, { type: event.target.value, text: event.target.value === 'boolean' ? 'true' : pair.text }),
                },
            },
            TYPES.map(([type, text]) => h('option', { value: type }, text)),
        ),
        choices
            ? h(
                  'select',
                  {
                      key: 'choice',
                      value: pair.text,
                      'aria-label': `Value of ${label}`,
                      on: { change: (event) => edit(at, { text: event.target.value }) },
                  },
                  choices.map((one) => h('option', { value: one }, one)),
              )
            : h('input', {
                  ...plain,
                  key: 'free',
                  type: 'text',
                  list,
                  value: pair.text,
                  placeholder: found?.example ?? 'Value',
                  'aria-label': `Value of ${label}`,
                  on: { input: (event) => edit(at, { text: event.target.value }) },
              }),
        h(
            'button',
            { class: 'button small plain', type: 'button', 'aria-label': `Remove ${label}`, on: { click: () => drop(at) } },
            'Remove',
        ),
        list && nameSuggestions({ id: list, kind: found.kind, vhost, text: pair.text }),
        found?.help && h('span', { class: 'help' }, found.help),
    );
}
