// Connections and channels are shown by the name that their client has sent, with the address in second place.

import { h } from '../core/view.js';
import { link } from '../core/router.js';

/** Returns the name that the client has chosen for its connection, if any. */
export function clientName(connection) {
    const name = connection.user_provided_name ?? connection.client_properties?.connection_name;
    return typeof name === 'string' && name !== '' ? name : undefined;
}

/** Takes a channel, or the `channel_details` of a consumer. The number tells the channels of one client apart. */
export function channelName(channel) {
    const name = clientName(channel.connection_details ?? channel);
    return name && `${name} (${channel.number})`;
}

/** Below a name, only the client's end of the address is shown: the broker's end is the same in almost all rows. */
const namedLink = (list, address, name) => [
    h('a', { href: link([list, address]) }, name ?? address),
    name && h('div', { class: 'hint', title: address }, address.split(' -> ')[0]),
];

export const connectionLink = (connection) => namedLink('connections', connection.name, clientName(connection));

export const channelLink = (channel) => namedLink('channels', channel.name, channelName(channel));
