//! Gives a new connection its client ID and its session (MQTT 5.0, section 3.1.4).
//!
//! A device that gets no `CONNACK` closes its socket and tries another node. The first node may read that `CONNECT` much later,
//! and its Clean Start would delete the session that the device has begun since. So the order of these steps matters:
//!
//! 1. Note the session's fencing token.
//! 2. Check that the socket is still open.
//! 3. Ask the previous connection to end, and wait while it publishes its will.
//! 4. Claim the client ID, on the condition that the token is unchanged.
//!
//! A connection that the device opens after step 2 raises the token, so the claim fails however long it is delayed. The next
//! attempt then finds the socket closed.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use warren_broker::ids::{ConnectionId, node_of};
use warren_broker::rights::MqttClient;
use warren_broker::topology::{
    Claim, Presence, SessionAction, SessionState, SessionUser, Topology, taken_over,
};
use warren_protocol::error::AmqpError;
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::translation::{MqttConnect, OpenedSession, Request, Response, session_queue};

use super::MqttState;
use crate::base::connections::takeover::{TakeOver, TakeOverAnswer, WAIT_MS_MAX};
use crate::base::node_requests::{AskError, Request as _};
use crate::base::retry_deadline::{OUTDATED, RetryDeadline};
use crate::clients::auth::{Identity, ObjectKind};
use crate::clients::connection::Client;
use crate::clients::connection::context::Context;
use crate::clients::connection::session::Session;

/// A node that needs longer for its answer is passed over. It closes the previous connection when it learns of the claim.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that the previous connection has to end, and the interval at which it is asked again.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const ASK_INTERVAL: Duration = Duration::from_millis(250);
/// The subscriptions that one command binds again.
const BOUND_AT_ONCE: usize = 256;

pub(in crate::clients::connection) async fn on_connect_request(
    client: &mut Client,
    number: u16,
    request: Request,
) {
    if let Request::Connect(connect) = request {
        if note_connect(&mut client.session, *connect) {
            // An error is found again, and reported, when the session is opened.
            let _ = prepare_claim(client).await;
        }
    } else if client.session.connection.is_running() {
        match open_session(client).await {
            Ok(opened) => {
                client.session.context.output.frames.respond(number, &Response::Session(Box::new(opened)));
            }
            Err(error) => client.session.close_with_error(number, &error, (0, 0)).await,
        }
    }
    client.session.refresh_time();
}

async fn open_session(client: &mut Client) -> Result<OpenedSession, AmqpError> {
    let (mut deadline, shared) = (RetryDeadline::default(), Arc::clone(&client.session.context.shared));
    loop {
        let result = match prepare_claim(client).await {
            Ok(claim) => submit_claim(&mut client.session, claim).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(opened) => return Ok(opened),
            Err(error) => deadline.pause(&shared.clock, &shared.shutdown, error).await?,
        }
    }
}

/// Takes the first three steps.
async fn prepare_claim(client: &mut Client) -> Result<Claim, AmqpError> {
    let (mqtt, context) = client.session.mqtt_parts()?;
    context.read_clock();
    if !context.shared.is_up_to_date(context.now_ms) {
        return Err(AmqpError::temporary(OUTDATED));
    }
    let previous = mqtt.stored_session(&context.shared);
    check_connect(client, previous.as_ref()).await?;
    let (mqtt, context) = client.session.mqtt_parts()?;
    let user = session_user(context);
    let is_own = previous.as_ref().is_some_and(|session| session.user == user);
    let may_replace = check_claim(context, &mqtt.connect, is_own)?;
    // A user who is not entitled to the session may still begin a new one, because it has no subscriptions.
    let is_clean = mqtt.connect.is_clean || previous.is_some() && !may_replace;
    if let Some(Presence::HeldBy(connection)) = previous.as_ref().map(|session| session.presence)
        && connection != context.link.id
    {
        end_previous(context, mqtt, TakeOver { connection, may_close: may_replace, resumes: !is_clean })
            .await?;
    }
    let claim = Claim {
        seen_token: previous.as_ref().map_or(0, |session| session.fence.token),
        user,
        connected_ms: mqtt.earliest_ms,
        now_ms: context.shared.clock.now_ms(),
        is_clean,
        expiry_s: mqtt.connect.expiry_s,
    };
    check_connect(client, previous.as_ref()).await.map(|()| claim)
}

/// Refuses a `CONNECT` that its device has given up. The end of its socket may never arrive, so the time counts too.
async fn check_connect(client: &mut Client, session: Option<&SessionState>) -> Result<(), AmqpError> {
    // A stream such as TLS shows its end only after the runtime has polled the system.
    tokio::task::yield_now().await;
    let is_closed = client.socket.is_half_closed().await;
    let (mqtt, context) = client.session.mqtt_parts()?;
    let is_overtaken = |it: &SessionState| match it.presence {
        Presence::HeldBy(holder) if holder == context.link.id => false,
        // All sockets that have waited for a stalled node have one time. Their IDs are the best hint at their order.
        Presence::HeldBy(holder) => (it.connected_ms, holder) > (mqtt.earliest_ms, context.link.id),
        Presence::Lost | Presence::EndsAt(_) => it.connected_ms > mqtt.earliest_ms,
    };
    let reason = if is_closed {
        "the client has closed its socket"
    } else if session.is_some_and(is_overtaken)
        && mqtt.earliest_ms + WAIT_MS_MAX < context.shared.clock.steady_ms()
    {
        "it has waited too long, and a newer connection has used its client ID; connect again"
    } else {
        return Ok(());
    };
    let text = format!("the CONNECT of MQTT client '{}' has no effect: {reason}", mqtt.connect.client_id);
    Err(AmqpError::connection(ReplyCode::ConnectionForced, text))
}

/// Returns whether a limit may count the client's previous connection, which must then end before this one opens its vhost.
fn note_connect(session: &mut Session, connect: MqttConnect) -> bool {
    let limits = session.connection_limits(&connect.vhost);
    let Ok((mqtt, context)) = session.mqtt_parts() else { return false };
    let client = MqttClient {
        id: connect.client_id.clone(),
        mapping: context.shared.config.protocols.mqtt.topic_mapping,
    };
    let identity = Identity { mqtt: Some(Arc::new(client)), ..context.access.identity().clone() };
    context.access.log_in(identity, context.access.mechanism());
    mqtt.connect = connect;
    // Another user's connection must not end for one that the limit may refuse after all.
    let is_limited = !context.shared.connections.drain.is_on()
        && mqtt.stored_session(&context.shared).is_some_and(|it| it.user == session_user(context))
        && limits.is_ok_and(|(vhost, user)| {
            vhost.max_connections.or(user.max_connections).or(user.max_channels).is_some()
        });
    if is_limited {
        context.access.enter(mqtt.connect.vhost.clone());
    }
    is_limited
}

/// Takes the last step, and binds the subscriptions whose queues have ended with the previous connection.
async fn submit_claim(session: &mut Session, claim: Claim) -> Result<OpenedSession, AmqpError> {
    session.mqtt_parts()?.0.has_proposed = true;
    session.change_mqtt_session(SessionAction::Claim(claim)).await?;
    let (mqtt, context) = session.mqtt_parts()?;
    let own =
        mqtt.stored_session(&context.shared).filter(|it| it.presence == Presence::HeldBy(context.link.id));
    let SessionState { fence, lacks_retained, .. } = own.ok_or_else(taken_over)?;
    let topology = context.shared.topology();
    let MqttConnect { vhost, client_id, .. } = &mqtt.connect;
    let has_queue = topology.queue(vhost, &session_queue(client_id, 1)).is_some();
    let (mut subscriptions, mut unbound) = (Vec::new(), Vec::new());
    for (subscription, is_bound) in topology.mqtt_subscriptions(vhost, client_id, context.mqtt_exchange()) {
        let is_permitted = context.check_subscription(client_id, &subscription).is_ok();
        unbound.extend((is_permitted && !is_bound).then(|| subscription.clone()));
        subscriptions.push((subscription, is_permitted));
    }
    if lacks_retained {
        mqtt.unsent_retained = subscriptions.iter().filter(|(it, _)| it.may_get_retained()).count();
    }
    for part in unbound.chunks(BOUND_AT_ONCE) {
        session.change_mqtt_session(SessionAction::Subscribe(part.to_vec())).await?;
    }
    session.mqtt_parts()?.0.fence = Some(fence);
    Ok(OpenedSession { fence, has_queue, lacks_retained, subscriptions })
}

fn session_user(context: &Context) -> SessionUser {
    let identity = context.access.identity();
    SessionUser { name: identity.name.to_string(), has_token: identity.has_token() }
}

/// Checks the permissions for the will, and for discarding or resuming the session. Returns whether the user may also close a
/// connection that has the client ID.
///
/// If the session's own user has lost a permission, that only suspends a subscription. Another user is refused instead,
/// because the messages that it may not read would be lost to their owner.
fn check_claim(context: &mut Context, connect: &MqttConnect, is_own: bool) -> Result<bool, AmqpError> {
    let (MqttConnect { vhost, client_id, is_clean, will, .. }, exchange) =
        (connect, context.mqtt_exchange().to_owned());
    if let Some(will) = will {
        context.access.check_write(ObjectKind::Exchange, &exchange)?;
        context.access.check_write_key(&exchange, &will.key)?;
    }
    let (topology, queue) = (context.shared.topology(), session_queue(client_id, 1));
    let has_queue = topology.queue(vhost, &queue).is_some();
    if has_queue && !is_clean {
        context.access.check_read(ObjectKind::Queue, &queue)?;
    }
    if is_own {
        return Ok(true);
    }
    let access = context
        .access
        .check_configure(ObjectKind::Queue, &queue)
        .and_then(|()| context.access.check_read(ObjectKind::Queue, &queue));
    let subscriptions = topology.mqtt_subscriptions(vhost, client_id, &exchange);
    let has_qos_0_queue = topology.queue(vhost, &session_queue(client_id, 0)).is_some();
    if access.is_err() && (has_queue || has_qos_0_queue || !subscriptions.is_empty()) {
        return Err(in_use(connect, context.access.user()));
    }
    subscriptions
        .iter()
        .filter(|_| !is_clean)
        .try_for_each(|(it, _)| context.check_subscription(client_id, it))?;
    Ok(access.is_ok())
}

/// Waits until the previous connection has released the client ID, unless its node does not answer.
async fn end_previous(context: &Context, mqtt: &MqttState, request: TakeOver) -> Result<(), AmqpError> {
    let MqttConnect { vhost, client_id, .. } = &mqtt.connect;
    let is_released = |topology: &Topology| {
        topology
            .mqtt_session(vhost, client_id)
            .is_none_or(|it| it.presence != Presence::HeldBy(request.connection))
    };
    let until = Instant::now() + RELEASE_TIMEOUT;
    while Instant::now() < until {
        match ask_node_of(context, request.connection, &request).await {
            Some(TakeOverAnswer::Ending) => {}
            Some(TakeOverAnswer::Refused) => return Err(in_use(&mqtt.connect, context.access.user())),
            None if !request.may_close => {
                let text = format!(
                    "the node that has the MQTT client ID '{client_id}' does not respond; try again later"
                );
                return Err(AmqpError::temporary(text));
            }
            Some(TakeOverAnswer::Unknown) | None => break,
        }
        if timeout(ASK_INTERVAL, context.shared.await_topology(is_released)).await.is_ok() {
            break;
        }
    }
    Ok(())
}

async fn ask_node_of(
    context: &Context,
    connection: ConnectionId,
    request: &TakeOver,
) -> Option<TakeOverAnswer> {
    if node_of(connection) == node_of(context.link.id) {
        return Some(request.clone().answer(&context.shared).await);
    }
    match timeout(ANSWER_TIMEOUT, context.shared.ask(node_of(connection), request)).await.ok()? {
        // The node is overloaded, and is asked again.
        Err(AskError::Rejected(rejection)) if rejection.is_temporary && request.may_close => {
            Some(TakeOverAnswer::Ending)
        }
        answer => answer.ok(),
    }
}

fn in_use(MqttConnect { vhost, client_id, .. }: &MqttConnect, user: &str) -> AmqpError {
    let text = format!(
        "the MQTT client ID '{client_id}' in vhost '{vhost}' is in use, and user '{user}' may not configure and read its \
         queues; choose another ID"
    );
    AmqpError::channel(ReplyCode::AccessRefused, text)
}
