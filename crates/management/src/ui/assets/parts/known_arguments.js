// Known arguments and policy keys with descriptions, for forms. Most come from the broker's table of settings.

import { shared } from '../core/shared.js';

const text = (name, help, example) => ({ name, type: 'text', help, example });
const nameOf = (kind, name, help) => ({ ...text(name, help), kind });
const choice = (name, options, help) => ({ name, type: 'text', options, help });

/** Returns the selected settings that have an effect, each under the name in `field`: `argument` or `policy_key`. */
const fromTable = (field, isSelected) =>
    shared.queueSettings
        .filter((setting) => setting[field] && setting.help && isSelected(setting))
        .map((setting) => ({
            name: setting[field],
            type: setting.type === 'string' ? 'text' : setting.type,
            options: setting.values,
            help: setting.help,
            example: setting.example,
            kind: setting.suggests,
        }));

export const queueArguments = () => fromTable('argument', (setting) => setting.queue_types.some((type) => type !== 'stream'));

export const streamArguments = () =>
    fromTable('argument', (setting) => setting.queue_types.includes('stream') && setting.argument !== 'x-queue-type');

export const alterableArguments = (type) =>
    fromTable('argument', (setting) => setting.alterable && setting.queue_types.includes(type));

export const policyKeys = () => fromTable('policy_key', () => true);

export const operatorPolicyKeys = () => fromTable('policy_key', (setting) => setting.operator_policy);

export const exchangeArguments = () => [
    nameOf('exchanges', 'alternate-exchange', 'Exchange for messages that match no binding'),
    choice(
        'x-delayed-type',
        ['direct', 'topic', 'fanout', 'headers'],
        'Exchange type used after the delay (for x-delayed-message)',
    ),
    text('hash-header', 'Header that is hashed instead of the routing key (for hash exchanges)'),
    text('hash-property', 'Property that is hashed instead of the routing key (for hash exchanges)', 'message_id'),
    ...fromTable('argument', (setting) => setting.objects.includes('exchanges')),
];

export const BINDING_ARGUMENTS = [
    choice(
        'x-match',
        ['all', 'any', 'all-with-x', 'any-with-x'],
        'For headers exchanges: whether all headers or any of them must match',
    ),
];
