// Known arguments and policy keys with descriptions, for forms.

const number = (name, help, example) => ({ name, type: 'number', help, example });
const text = (name, help, example) => ({ name, type: 'text', help, example });
const nameOf = (kind, name, help, example) => ({ ...text(name, help, example), kind });
const flag = (name, help) => ({ name, type: 'boolean', help });
const choice = (name, options, help) => ({ name, type: 'text', options, help });

const RETRY = ['failed', 'returned', 'all', 'disabled'];
const KEY_PROPERTIES = ['routing_key', 'user_id', 'app_id', 'correlation_id'];

const QUEUE = [
    number('message-ttl', 'Time until messages expire, in milliseconds', '60000'),
    number('expires', 'Unused queues are deleted after this time in milliseconds', '3600000'),
    number('max-length', 'Maximum number of messages', '100000'),
    number('max-length-bytes', 'Maximum total size of message bodies in bytes', '1073741824'),
    choice('overflow', ['drop-head', 'reject-publish', 'reject-publish-dlx'], 'Behaviour when the maximum length is reached'),
    nameOf(
        'exchanges',
        'dead-letter-exchange',
        'Exchange for messages that are rejected, expired or beyond the maximum length',
        'dead-letters',
    ),
    nameOf('queues', 'dead-letter-routing-key', 'Routing key for dead-lettered messages; default: their original key'),
    number('delivery-limit', 'Number of redeliveries before a message is dropped or dead-lettered', '20'),
    number('consumer-timeout', 'Time limit for acknowledgements, in milliseconds', '1800000'),
    choice('delayed-retry-type', RETRY, 'Messages that are delayed before a redelivery'),
    number('delayed-retry-min', 'Delay before the first redelivery, in milliseconds', '1000'),
    number('delayed-retry-max', 'Maximum delay before a redelivery, in milliseconds', '60000'),
    choice('queue-leader-locator', ['client-local', 'balanced'], 'Initial placement of the leader of a quorum queue'),
    text('message-group-header', 'Messages with the same value of this header are processed in order', 'order'),
    choice('message-group-property', KEY_PROPERTIES, 'Property that identifies the group instead of a header'),
    number('message-group-max-unacked', 'Unacknowledged messages per group; only 1 keeps the order strictly', '1'),
    text('tenant-header', 'Header that identifies the tenant; tenants take turns', 'customer'),
    choice('tenant-property', KEY_PROPERTIES, 'Property that identifies the tenant instead of a header'),
    number('tenant-max-unacked', 'Unacknowledged messages per tenant; 0 means no limit', '5'),
    number('delivery-rate', 'Deliveries per period over all consumers', '200'),
    number('tenant-delivery-rate', 'Deliveries per period for each tenant', '10'),
    number('delivery-rate-period', 'The period of both rates, in milliseconds', '1000'),
    number('delivery-burst', 'Deliveries that may follow each other at once after a pause', '1'),
    number('max-unacked', 'Unacknowledged messages over all consumers', '20'),
    choice(
        'producer-sequences',
        ['deduplicate', 'detect-gaps', 'increasing'],
        'Drop repeated sequence numbers; detect-gaps also reports missing ones, increasing is for row IDs',
    ),
    number('max-producers', 'Number of remembered producers, 1 to 1,000,000', '100000'),
];

const MAX_AGE = text('max-age', 'Streams delete older messages; the units are Y, M, D, h, m and s', '7D');

const TRANSACTIONS = [
    nameOf('queues', 'transaction-check-queue', 'Enables transactional messages; this queue receives the transaction checks'),
    number('transaction-timeout', 'Time from a half message to its first check, in milliseconds', '6000'),
    number('transaction-check-interval', 'Time between transaction checks, in milliseconds', '30000'),
    number('transaction-check-max', 'Number of checks before a transaction is in doubt, 1 to 1,000', '15'),
];

const ONLY_DECLARED = [
    choice(
        'queue-type',
        ['classic', 'quorum', 'stream'],
        'quorum: replicated to several nodes; classic: on one node; stream: keeps consumed messages',
    ),
    number('max-priority', 'Highest message priority, 1 to 255', '10'),
    flag('single-active-consumer', 'Only one consumer at a time receives messages'),
    flag('message-deduplication', 'Drop messages with an ID that was already published'),
    text('deduplication-header', 'Message header that contains the ID'),
    number('cache-size', 'Number of remembered IDs, 1 to 1,000,000', '10000'),
    number('cache-ttl', 'Time until an ID is forgotten, in milliseconds'),
    number('delayed-retry-multiplier', 'Factor by which the delay grows with each redelivery', '2'),
    number('delayed-retry-jitter', 'Random variation of the delay in percent', '10'),
];

const prefixed = (list) => list.map((one) => ({ ...one, name: `x-${one.name}` }));

export const QUEUE_ARGUMENTS = prefixed([...QUEUE, ...ONLY_DECLARED]);

const ALSO_FOR_STREAMS = new Set([
    'consumer-timeout',
    'message-deduplication',
    'deduplication-header',
    'cache-size',
    'cache-ttl',
    'producer-sequences',
    'max-producers',
]);

export const STREAM_ARGUMENTS = prefixed([
    MAX_AGE,
    number('max-length-bytes', 'Maximum size of the stream in bytes, including headers', '1073741824'),
    number('stream-initial-offset', 'Offset of the first message', '0'),
    ...[...QUEUE, ...ONLY_DECLARED].filter(({ name }) => ALSO_FOR_STREAMS.has(name)),
]);

export const EXCHANGE_ARGUMENTS = [
    nameOf('exchanges', 'alternate-exchange', 'Exchange for messages that match no binding'),
    choice(
        'x-delayed-type',
        ['direct', 'topic', 'fanout', 'headers'],
        'Exchange type used after the delay (for x-delayed-message)',
    ),
    text('hash-header', 'Header that is hashed instead of the routing key (for hash exchanges)'),
    text('hash-property', 'Property that is hashed instead of the routing key (for hash exchanges)', 'message_id'),
    ...prefixed(TRANSACTIONS),
];

export const BINDING_ARGUMENTS = [
    choice(
        'x-match',
        ['all', 'any', 'all-with-x', 'any-with-x'],
        'For headers exchanges: whether all headers or any of them must match',
    ),
];

export const POLICY_KEYS = [
    ...QUEUE,
    MAX_AGE,
    ...TRANSACTIONS,
    flag('trace', 'Write each event of a message to the stream warren.trace'),
    nameOf('exchanges', 'alternate-exchange', 'Exchange for messages that match no binding'),
    text('federation-upstream', 'Fetches messages from this upstream'),
    text('federation-upstream-set', 'Fetches messages from these upstreams', 'all'),
    choice('ha-mode', ['all', 'exactly', 'nodes'], 'Replicates queues that are not exclusive'),
    { name: 'ha-params', type: 'number', help: 'Number of replicas (for ha-mode exactly)', example: '3' },
    number('target-group-size', 'Number of replicas of a quorum queue', '3'),
];

const OPERATOR = new Set([
    'message-ttl',
    'expires',
    'max-length',
    'max-length-bytes',
    'overflow',
    'delivery-limit',
    'delayed-retry-type',
    'delayed-retry-min',
    'delayed-retry-max',
    'target-group-size',
    'ha-mode',
    'ha-params',
]);

export const OPERATOR_POLICY_KEYS = POLICY_KEYS.filter((key) => OPERATOR.has(key.name));
