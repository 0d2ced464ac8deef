// The header x-death of a dead letter, as sentences.

import { h } from '../core/view.js';
import { date, plural, value } from '../core/format.js';

const REASONS = new Map([
    ['rejected', 'Rejected by a consumer of'],
    ['expired', 'Expired in'],
    ['maxlen', 'Exceeded the length limit of'],
    ['delivery_limit', 'Reached the delivery limit of'],
]);

/** Returns the events in x-death, the latest first. Any publisher can set this header, so other content gives no events. */
export function deathsOf(message) {
    const events = message.properties?.headers?.['x-death'];
    const isEvent = (event) => typeof event?.reason === 'string' && typeof event.queue === 'string';
    return Array.isArray(events) && events.every(isEvent) ? events : [];
}

export const deathText = ({ reason, queue }) => `${REASONS.get(reason) ?? `Dead-lettered (${reason}) by`} ${queue}`;

/** Shows the events in the order in which they happened. The time of a repeated event is that of its first occurrence. */
export const deathHistory = (events) =>
    h(
        'ol',
        { class: 'steps', 'aria-label': 'Dead-letter history' },
        events.toReversed().map((event) => {
            const keys = [event['routing-keys'] ?? ''].flat().map(value).join('”, “');
            const exchange = event.exchange ? `exchange ${value(event.exchange)}` : 'the default exchange';
            const expiration = event['original-expiration'];
            const isRepeated = Number.isInteger(event.count) && event.count > 1;
            return h(
                'li',
                {},
                deathText(event),
                isRepeated && `, ${plural(event.count, 'time')}`,
                h(
                    'div',
                    { class: 'hint' },
                    Number.isInteger(event.time) && `${isRepeated ? 'First at ' : ''}${date(event.time * 1000)} · `,
                    `published to ${exchange} with routing key “${keys}”`,
                    expiration ? ` and an expiration of ${value(expiration)} ms` : null,
                ),
            );
        }),
    );
