/** A running broker. It ends and deletes its data with `stop`, or when this process ends in any way. */
export interface Broker {
    /** The URL for clients, with user, password and vhost. */
    readonly amqpUrl: string;
    /** The URL of the HTTP API and the web UI. */
    readonly httpUrl: string;
    /** The URLs for STOMP, such as `stomp://127.0.0.1:4000` and `ws://127.0.0.1:4001/ws`. They have no login. */
    readonly stompUrl: string;
    readonly webStompUrl: string;
    /** The same for MQTT. */
    readonly mqttUrl: string;
    readonly webMqttUrl: string;
    readonly pid: number;
    /** Skips time. Resolves when everything that became due has reached its queue. */
    advance(ms: number): Promise<void>;
    /** Closes all connections and returns to the state after the start. */
    reset(): Promise<void>;
    /** Starts or ends an alarm, which blocks publishers. */
    alarm(resource: 'memory' | 'disk', on?: boolean): Promise<void>;
    stop(): Promise<void>;
}

/** Starts a broker. `options` are further options of `warren server`, such as `['--config', 'warren.toml']`. */
export function start(options?: string[]): Promise<Broker>;
