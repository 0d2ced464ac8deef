// The parts of a stream's page: retention and the offsets of named consumers.

import { h } from '../core/view.js';
import { path, put, remove } from '../core/api.js';
import { bytes, date, duration, rate } from '../core/format.js';
import { confirm, openDialog } from './dialog.js';
import { button, card, definitionList, tag } from './elements.js';
import { countColumn } from './table.js';
import { done } from './toast.js';
import { wholeList } from './whole_list.js';

const DAY_S = 86400;
const UNITS_S = { s: 1, m: 60, h: 3600, D: DAY_S, M: 30 * DAY_S, Y: 365 * DAY_S };

export const isStream = (queue) => queue?.type === 'stream';

/** The policy of a stream takes precedence over its arguments. */
const limitOf = (stream, key) => stream.effective_policy_definition?.[key] ?? stream.arguments?.[`x-${key}`];

/** Describes the age and size that a stream reaches at its current publish rate and mean message size. */
export function forecast(stream) {
    const messageRate = stream.message_stats?.publish_details?.rate;
    if (!messageRate || !stream.messages || !stream.stream_bytes) return 'No messages are arriving at the moment';
    const byteRate = (messageRate * stream.stream_bytes) / stream.messages;
    const age = limitOf(stream, 'max-age');
    const seconds = Math.min(
        age ? parseInt(age, 10) * UNITS_S[age.at(-1)] : Infinity,
        (limitOf(stream, 'max-length-bytes') ?? Infinity) / byteRate,
    );
    const outcome =
        seconds === Infinity
            ? `will grow by ${bytes(byteRate * DAY_S)} a day until the disk is full`
            : `will keep ${duration(seconds * 1000)} of messages in ${bytes(seconds * byteRate)}`;
    return `At ${rate(messageRate)}, the stream ${outcome}`;
}

export function retentionCard(stream) {
    const size = limitOf(stream, 'max-length-bytes');
    const facts = definitionList([
        [
            'Offsets',
            stream.committed_offset >= stream.first_offset ? `${stream.first_offset} to ${stream.committed_offset}` : 'none',
        ],
        stream.first_timestamp && ['Messages since', date(stream.first_timestamp)],
        ['Maximum age', limitOf(stream, 'max-age') ?? 'no limit'],
        ['Maximum size', size === undefined ? 'no limit' : bytes(size)],
        ['Forecast', forecast(stream)],
    ]);
    return card('Retention', {}, h('div', { class: 'body' }, facts));
}

export function offsetList(page, stream) {
    const endpoint = (name) => path('queues', page.vhost, page.name, 'offsets', name);
    const set = (name) =>
        openDialog({
            title: name ? `Set the offset of ${name}` : 'Add an offset',
            text: 'The consumer with this name will resume from this offset when it next subscribes.',
            fields: [
                { name: 'name', label: 'Consumer name', type: 'text', required: true, value: name, when: () => !name },
                {
                    name: 'offset',
                    label: 'Offset',
                    type: 'text',
                    required: true,
                    help: 'Enter first, last, next, a numeric offset, -100 for the last 100 messages, or an age such as 1h or 7D',
                },
            ],
            submit: 'Set',
            onSubmit: (values) =>
                put(endpoint(values.name), { offset: values.offset.trim() }).then(() => done(`Offset of ${values.name} set`)),
        }).then(page.reload);
    const drop = (name) =>
        confirm(
            `Delete the offset of ${name}?`,
            'The consumer will then start at the position in its x-stream-offset argument or, without that argument, with the next new message.',
            'Delete',
            () => remove(endpoint(name)),
        ).then(page.reload);
    const actions = ({ name }) =>
        h(
            'div',
            { class: 'row wraps' },
            button('Set', () => set(name), { kind: 'small', 'aria-label': `Set the offset of ${name}` }),
            button('Delete', () => drop(name), { kind: 'small danger', 'aria-label': `Delete the offset of ${name}` }),
        );
    const columns = [
        {
            label: 'Name',
            sort: 'name',
            isHead: true,
            class: 'clip narrow',
            cell: (row) => [
                row.name,
                ' ',
                row.offset < stream().first_offset &&
                    tag(
                        'missed messages',
                        'bad',
                        'The retention limits have deleted messages that this consumer had not acknowledged',
                    ),
            ],
        },
        { label: 'Offset', sort: 'offset', number: true, cell: (row) => row.offset },
        countColumn('Lag', 'lag'),
        {
            label: 'Behind by',
            sort: 'lag_seconds',
            number: true,
            rank: 'least',
            cell: (row) => (row.lag > 0 ? duration(row.lag_seconds * 1000) : '–'),
        },
        { label: 'Consumer tag', rank: 'less', class: 'clip', cell: (row) => row.consumer ?? '–' },
        {
            label: 'Actions',
            cell: (row) => (row.consumer ? tag('in use', 'good', 'Stop the consumer to change its offset') : actions(row)),
        },
    ];
    return wholeList({
        page,
        caption: 'Offsets of named consumers',
        unit: ['offset', 'offsets'],
        columns,
        keyOf: (row) => row.name,
        sort: 'name',
        beside: button('Add an offset', () => set(), { kind: 'small' }),
    });
}
