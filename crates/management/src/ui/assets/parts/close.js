// The form for closing client connections with a reason.

import { h } from '../core/view.js';
import { path, remove } from '../core/api.js';
import { plural } from '../core/format.js';
import { clientName } from './client.js';
import { openDialog } from './dialog.js';
import { each } from './queue_forms.js';
import { done } from './toast.js';

export function closeConnections(connections) {
    const connectionText = connections.length === 1 ? 'connection' : plural(connections.length, 'connection');
    return openDialog({
        title: `Close ${connections.length === 1 ? `connection ${clientName(connections[0]) ?? connections[0].name}` : connectionText}?`,
        text: h(
            'p',
            {},
            'Closing a connection closes its channels and cancels its consumers. Unacknowledged messages are redelivered. Most clients reconnect immediately.',
        ),
        fields: [{ name: 'reason', label: 'Reason', type: 'text', value: 'Closed via management', help: 'Sent to the client' }],
        submit: 'Close',
        isDanger: true,
        // Headers allow only ASCII characters.
        onSubmit: ({ reason }) =>
            each(connections, (connection) =>
                remove(path('connections', connection.name), {
                    headers: reason ? { 'X-Reason': reason.replace(/[^\x20-\x7e]/g, '?') } : {},
                }),
            ).then(() => done(`Closed ${connectionText}`)),
    });
}
