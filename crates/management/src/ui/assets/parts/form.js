// Forms and their values. A field is `{ name, label, type, help?, value?, options?, required?, placeholder?, when? }`;
// `when(values)` returns whether it is shown. `suggest(values)` returns `queues` or `exchanges` to suggest their names,
// from the `vhost` of the field or else of the form.

import { h } from '../core/view.js';
import { pairs, plain } from './pairs.js';
import { nameSuggestions } from './suggestions.js';

let forms = 0;

/** Creates a form with `values`, `view(names?)` and `check()`. `redraw` is called when the fields change. */
export function makeForm(fields, redraw) {
    forms += 1;
    const prefix = `form${forms}`;
    const values = Object.fromEntries(
        fields.map((field) => [field.name, field.value ?? EMPTY[field.type] ?? firstOption(field) ?? '']),
    );
    const wrong = {};
    const shown = () => fields.filter((field) => !field.when || field.when(values));

    function change(field, given) {
        values[field.name] = given;
        delete wrong[field.name];
        redraw();
    }

    /** Validates all fields and focuses the first invalid one. Returns true if all are valid. */
    function check() {
        for (const name of Object.keys(wrong)) delete wrong[name];
        for (const field of shown()) {
            const problem = problemOf(field, values[field.name]);
            if (problem) wrong[field.name] = problem;
        }
        redraw();
        const first = shown().find((field) => wrong[field.name]);
        if (first) document.getElementById(`${prefix}-${first.name}`)?.focus();
        return !first;
    }

    const resolve = (field) => ({
        ...field,
        vhost: field.vhost ?? values.vhost,
        kind: field.suggest?.(values),
        known: typeof field.known === 'function' ? field.known(values) : field.known,
    });
    const view = () =>
        shown().map((field) =>
            fieldView(resolve(field), `${prefix}-${field.name}`, values[field.name], wrong[field.name], (given) =>
                change(field, given),
            ),
        );
    return { values, view, check };
}

const firstOption = ({ options }) => (Array.isArray(options?.[0]) ? options[0][0] : options?.[0]);

const EMPTY = { checkbox: false, pairs: [], checks: [] };

function problemOf(field, given) {
    if (field.type === 'pairs') return given.map(pairProblem).find(Boolean);
    const text = String(given ?? '');
    if (field.required && text === '') return 'This field is required';
    if (text === '') return field.check?.('') ?? '';
    if (field.type === 'number' && !/^-?\d+$/.test(text)) return 'Enter an integer';
    if (field.type === 'json') {
        try {
            JSON.parse(text);
        } catch (error) {
            return `Invalid JSON: ${error.message}`;
        }
    }
    return field.check?.(text) ?? '';
}

function pairProblem({ name, type, text }) {
    if (name === '' && text === '') return '';
    if (name === '') return 'Enter a name for each argument';
    if (type === 'number' && !/^-?\d+(\.\d+)?$/.test(text)) return `${name} must be a number`;
    if (type === 'json') {
        try {
            JSON.parse(text);
        } catch {
            return `${name} must be a JSON list or object`;
        }
    }
    return '';
}

function fieldView(field, id, value, wrong, change) {
    const described = [field.help && `${id}-help`, wrong && `${id}-wrong`].filter(Boolean).join(' ') || undefined;
    const common = {
        id,
        name: field.name,
        'aria-describedby': described,
        'aria-invalid': wrong ? 'true' : undefined,
        'aria-required': field.required && 'true',
    };
    const draw = CONTROLS[field.type] ?? CONTROLS.text;
    const isGroup = field.type === 'pairs' || field.type === 'checks';
    const help =
        field.help &&
        h('span', { class: 'help', id: `${id}-help` }, typeof field.help === 'function' ? field.help(value) : field.help);
    const failure = wrong && h('span', { class: 'wrong', id: `${id}-wrong`, role: 'alert' }, wrong);
    if (field.type === 'checkbox')
        return h(
            'div',
            { class: 'field inline', key: field.name },
            draw(field, common, value, change),
            h('label', { for: id }, field.label),
            help,
            failure,
        );
    const label = isGroup ? h('span', { class: 'label', id: `${id}-label` }, field.label) : h('label', { for: id }, field.label);
    return h(
        'div',
        { class: 'field', key: field.name, role: isGroup && 'group', 'aria-labelledby': isGroup && `${id}-label` },
        label,
        draw(field, common, value, change),
        help,
        failure,
    );
}

const input = (type) => (field, common, value, change) =>
    h('input', {
        ...common,
        ...plain,
        type,
        value,
        placeholder: field.placeholder,
        list: field.kind && `${common.id}-list`,
        on: { input: (event) => change(event.target.value) },
    });
const area = (field, common, value, change) =>
    h('textarea', {
        ...common,
        ...plain,
        value,
        rows: field.rows ?? 6,
        class: 'mono',
        placeholder: field.placeholder,
        on: { input: (event) => change(event.target.value) },
    });

const CONTROLS = {
    text: (field, common, value, change) => [
        input('text')(field, common, value, change),
        field.kind && nameSuggestions({ id: `${common.id}-list`, kind: field.kind, vhost: field.vhost, text: value }),
    ],
    number: (field, common, value, change) =>
        h('input', {
            ...common,
            ...plain,
            type: 'text',
            inputmode: 'numeric',
            value,
            placeholder: field.placeholder,
            on: { input: (event) => change(event.target.value) },
        }),
    password: (_field, common, value, change) =>
        h('input', {
            ...common,
            type: 'password',
            autocomplete: 'new-password',
            value,
            on: { input: (event) => change(event.target.value) },
        }),
    time: input('datetime-local'),
    area,
    json: area,
    checkbox: (_field, common, value, change) =>
        h('input', { ...common, type: 'checkbox', checked: value, on: { change: (event) => change(event.target.checked) } }),
    select: (field, common, value, change) =>
        h(
            'select',
            { ...common, value, on: { change: (event) => change(event.target.value) } },
            field.options.map((option) =>
                Array.isArray(option) ? h('option', { value: option[0] }, option[1]) : h('option', { value: option }, option),
            ),
        ),
    checks: (field, _common, value, change) =>
        h(
            'div',
            { class: 'choice' },
            field.options.map(([name, label]) =>
                h(
                    'label',
                    { class: 'check' },
                    h('input', {
                        type: 'checkbox',
                        checked: value.includes(name),
                        on: {
                            change: (event) =>
                                change(event.target.checked ? [...value, name] : value.filter((one) => one !== name)),
                        },
                    }),
                    label,
                ),
            ),
        ),
    pairs,
};

const TYPED = { number: Number, boolean: (text) => text === 'true', json: JSON.parse, text: (text) => text };

const named = (given, read) =>
    Object.fromEntries(given.filter((pair) => pair.name !== '').map((pair) => [pair.name, read(pair)]));

/** Converts the pairs of a field to an object with typed values. */
export const toObject = (given) => named(given, (pair) => TYPED[pair.type](pair.text));

/** Converts the pairs of a field to an object with string values. */
export const toTexts = (given) => named(given, (pair) => pair.text);

const typeOf = (value) => ({ number: 'number', boolean: 'boolean', string: 'text' })[typeof value] ?? 'json';

export const fromObject = (object) =>
    Object.entries(object ?? {}).map(([name, value]) => ({
        name,
        type: typeOf(value),
        text: typeof value === 'string' ? value : JSON.stringify(value),
    }));
