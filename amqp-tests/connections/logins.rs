//! Logins with tokens, certificates and without credentials, and delays after failed logins (behaviour 30).

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use jsonwebtoken::{EncodingKey, Header, encode};
use serde_json::json;
use tokio_rustls::rustls::version;

use crate::support::certificates::{Authority, Folder, Signed};
use crate::support::tunnel::Tunnel;
use crate::support::wire::*;

const SECRET: &str = "a secret that is hard to guess";

/// Starts a broker that accepts tokens signed with [`SECRET`].
fn broker() -> Option<(Broker, tempfile::TempDir)> {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("key");
    std::fs::write(&file, SECRET).expect("a file");
    let config = format!(
        "[security.oauth2]\nresource_server_id = \"rabbitmq\"\nalgorithms = [\"HS256\"]\nleeway_s = 0\nkeys = [\"{}\"]\n",
        file.display()
    );
    Some((Broker::own_with(&config)?, folder))
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs()
}

fn token(user: &str, lifetime_s: u64, scopes: &str) -> String {
    signed_with(SECRET, user, lifetime_s, scopes)
}

fn signed_with(secret: &str, user: &str, lifetime_s: u64, scopes: &str) -> String {
    let claims = json!({"sub": user, "aud": "rabbitmq", "exp": now_s() + lifetime_s, "scope": scopes});
    let key = EncodingKey::from_secret(secret.as_bytes()).expect("a secret");
    encode(&Header::default(), &claims, &key).expect("a token")
}

fn dial(broker: &Broker, password: String) -> Dial {
    Dial { user: "anything".to_owned(), password, ..Dial::to(broker.address()) }
}

fn update_secret(conn: &Conn, secret: &str) {
    conn.send(0, Encoder::method(10, 70).long(secret).short("token renewed"));
}

const ALL_SCOPES: &str = "rabbitmq.configure:*/* rabbitmq.write:*/* rabbitmq.read:*/*";

#[test]
fn scopes_of_a_token_are_the_permissions() {
    let Some((broker, _folder)) = broker() else { return };
    let scopes = "rabbitmq.configure:%2F/q* rabbitmq.write:*/amq.default rabbitmq.read:%2F/q*";
    let conn = dial(&broker, token("ann", 60, scopes)).open();
    let ch = conn.channel(1);
    ch.queue_declare("q1").ok();
    ch.put("q1", "b");
    ch.get_soon("q1");
    let text = "ACCESS_REFUSED - configure access to queue 'r' in vhost '/' refused for user 'ann'";
    ch.queue_declare("r").expect_close(403, (50, 10), text);
    let text = "ACCESS_REFUSED - Login was refused using authentication mechanism PLAIN...";
    let mut forged = token("ann", 60, ALL_SCOPES);
    forged.pop();
    dial(&broker, forged).send_start_ok().expect_close(403, (0, 0), text);
}

#[test]
fn sighup_reloads_the_token_key() {
    let Some((broker, folder)) = single_node(broker) else { return };
    let other = "another secret that is hard to guess";
    let text = "ACCESS_REFUSED - Login was refused using authentication mechanism PLAIN...";
    let refused = |token| dial(&broker, token).send_start_ok().expect_close(403, (0, 0), text);
    let conn = dial(&broker, token("ann", 60, ALL_SCOPES)).open();
    refused(signed_with(other, "ann", 60, ALL_SCOPES));
    std::fs::write(folder.path().join("key"), other).expect("a file");
    broker.signal("HUP");
    eventually("the new key to be loaded", || {
        let token = signed_with(other, "ann", 60, "rabbitmq.tag:management");
        (HttpApi::of(&broker).with_token(&token).get("/whoami").0 == 200).then_some(())
    });
    dial(&broker, signed_with(other, "ann", 60, ALL_SCOPES)).open();
    refused(token("ann", 60, ALL_SCOPES));
    conn.channel(1);
}

#[test]
fn scopes_of_a_token_apply_to_messages_over_http() {
    let Some((broker, _folder)) = broker() else { return };
    let scopes = "rabbitmq.tag:management rabbitmq.configure:*/q* rabbitmq.write:*/q* \
                  rabbitmq.write:*/amq.default rabbitmq.read:*/q*";
    let api = HttpApi::of(&broker).with_token(&token("ann", 60, scopes));
    for queue in ["q1", "q2"] {
        assert_eq!(api.put(&format!("/queues/%2F/{queue}"), &json!({"durable": true})).0, 201);
    }
    let message =
        json!({"routing_key": "q1", "properties": {}, "payload": "b", "payload_encoding": "string"});
    let published = api.post("/exchanges/%2F/amq.default/publish", &message);
    assert_eq!(published, (200, json!({"routed": true})));
    assert_eq!(api.post("/exchanges/%2F/amq.topic/publish", &message).0, 401, "another exchange");
    let (status, page) = api.get("/queues/%2F/q1/messages");
    assert_eq!((status, &page["messages"][0]["payload"]), (200, &json!("b")));
    let job = api.job("/queues/%2F/q1/messages/move", &json!({"filter": {}, "destination_queue": "q2"}));
    assert_eq!((&job["state"], &job["done"], &job["user"]), (&json!("finished"), &json!(1), &json!("ann")));
    let get = json!({"ackmode": "ack_requeue_false", "count": 1, "encoding": "auto"});
    assert_eq!(api.post("/queues/%2F/q2/get", &get).1[0]["payload"], "b");
    let fewer_scopes = "rabbitmq.tag:management rabbitmq.read:*/q1 rabbitmq.write:*/q1";
    let api = HttpApi::of(&broker).with_token(&token("ann", 60, fewer_scopes));
    assert_eq!(api.post("/queues/%2F/q1/get", &get).0, 200);
    assert_eq!(api.post("/queues/%2F/q2/get", &get).0, 401);
    assert_eq!(api.get("/queues/%2F/q2/messages").0, 401);
    assert_eq!(api.post("/exchanges/%2F/amq.default/publish", &message).0, 401);
    let move_request = json!({"filter": {}, "destination_queue": "q2"});
    assert_eq!(api.post("/queues/%2F/q1/messages/move", &move_request).0, 401);
}

#[test]
fn a_token_user_can_create_a_vhost() {
    let Some((broker, _folder)) = broker() else { return };
    let api = HttpApi::of(&broker).with_token(&token("ann", 60, "rabbitmq.tag:administrator"));
    assert_eq!(api.put("/vhosts/of-ann", &json!({})).0, 201);
    assert_eq!(HttpApi::of(&broker).get("/vhosts/of-ann/permissions").1, json!([]));
}

#[test]
fn a_connection_is_closed_when_its_token_expires() {
    let Some((broker, _folder)) = broker() else { return };
    let conn = dial(&broker, token("ann", 3, ALL_SCOPES)).open();
    conn.channel(1).temp_queue();
    let text = "CONNECTION_FORCED - the token of user 'ann' has expired";
    conn.expect_close(320, (0, 0), text);
}

#[test]
fn renewing_the_token_keeps_the_connection_open() {
    let Some((broker, _folder)) = broker() else { return };
    let conn = dial(&broker, token("ann", 3, ALL_SCOPES)).open();
    let ch = conn.channel(1);
    update_secret(&conn, &token("ann", 60, ALL_SCOPES));
    conn.next(0).method().is((10, 71));
    std::thread::sleep(std::time::Duration::from_secs(4));
    ch.temp_queue();
    update_secret(&conn, &token("bob", 60, ALL_SCOPES));
    conn.expect_close(530, (10, 70), "NOT_ALLOWED - New secret was refused by one of the backends");
}

// The broker must release the connection's resources before the client answers `connection.close`.
#[test]
fn a_refused_secret_releases_queues_and_consumers_at_once() {
    let Some((broker, _folder)) = broker() else { return };
    let conn = dial(&broker, token("ann", 60, ALL_SCOPES)).open();
    let ch = conn.channel(1);
    ch.queue_declare("q").ok();
    let exclusive = ch.exclusive_queue();
    ch.consume("q", "of ann").ok();
    update_secret(&conn, &token("bob", 60, ALL_SCOPES));
    assert_eq!(conn.next(0).method().is((10, 50)).close().code, 530);
    let other = broker.connect();
    let theirs = other.channel(1);
    assert_eq!(theirs.counts("q"), (0, 0), "the consumer is cancelled");
    theirs.await_gone(&exclusive);
}

// behaviour 30
#[test]
fn consumers_without_read_permission_are_cancelled() {
    let Some((broker, _folder)) = broker() else { return };
    let conn = dial(&broker, token("ann", 60, ALL_SCOPES)).open();
    let ch = conn.channel(1);
    ch.queue_declare("q").ok();
    ch.queue_declare("r").ok();
    ch.consume("q", "of q").ok();
    ch.consume("r", "of r").ok();
    update_secret(&conn, &token("ann", 60, "rabbitmq.read:*/r"));
    conn.next(0).method().is((10, 71));
    let cancel = ch.next().method().is((60, 30));
    assert!(String::from_utf8_lossy(&cancel.args).contains("of q"));
    ch.expect_silence();
}

#[test]
fn anonymous_logins_must_be_enabled() {
    let Some(broker) = Broker::own_with("[security]\nanonymous_user = \"guest\"\n") else { return };
    let dial = Dial::to(broker.address());
    let conn = dial.send_protocol_header();
    let start = conn.next(0).method().is((10, 10));
    assert!(String::from_utf8_lossy(&start.args).contains("PLAIN AMQPLAIN ANONYMOUS"));
    conn.start_ok("ANONYMOUS", b"", "en_US", &dial.capabilities);
    conn.next(0).method().is((10, 30));
    let other = Dial::shared();
    let conn = other.send_protocol_header();
    conn.next(0).method().is((10, 10));
    conn.start_ok("ANONYMOUS", b"", "en_US", &other.capabilities);
    conn.expect_socket_closed();
}

#[test]
fn repeated_failed_logins_delay_only_the_same_user() {
    let Some(broker) = Broker::own() else { return };
    let wrong = Dial { password: "wrong".to_owned(), ..Dial::to(broker.address()) };
    let failed_login_time = || {
        let start = Instant::now();
        wrong.send_start_ok().expect_close_code(&[403]);
        start.elapsed()
    };
    let times: Vec<_> = (0..7).map(|_| failed_login_time()).collect();
    assert!(times[0].as_millis() < 1000, "the first attempts do not wait");
    assert!(failed_login_time().as_millis() >= 1000, "the eighth attempt waits");
    let others = Dial { user: "other".to_owned(), ..wrong.clone() };
    let start = Instant::now();
    others.send_start_ok().expect_close_code(&[403]);
    assert!(start.elapsed().as_millis() < 1000, "another user does not wait");
    let start = Instant::now();
    Dial::to(broker.address()).open();
    Dial::to(broker.address()).open();
    assert!(start.elapsed().as_secs() < 8, "correct passwords are accepted");
}

/// Logs in with the client certificate of the connection.
fn login_by_certificate(tunnel: &Tunnel) -> Conn {
    let dial = tunnel.dial();
    let conn = dial.send_protocol_header();
    let start = conn.next(0).method().is((10, 10));
    assert!(String::from_utf8_lossy(&start.args).contains("EXTERNAL"));
    conn.start_ok("EXTERNAL", b"", "en_US", &dial.capabilities);
    conn
}

#[test]
fn a_client_logs_in_with_the_name_in_its_certificate() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let config =
        folder.config(&authority.sign("localhost")) + &folder.ca(&authority) + "verify = \"optional\"\n";
    let Some(broker) = Broker::own_with(&config) else { return };
    let api = HttpApi::of(&broker);
    assert_eq!(api.put("/users/ann", &json!({"password": "", "tags": ""})).0, 201);
    let patterns = json!({"configure": "^ann", "write": "^ann", "read": "^ann"});
    assert_eq!(api.put("/permissions/%2F/ann", &patterns).0, 201);
    let tunnel = |own: Option<&Signed>| {
        let versions = [&version::TLS13, &version::TLS12];
        Tunnel::tls(broker.tls(), authority.client_with(own, &versions), "localhost")
    };
    let conn = login_by_certificate(&tunnel(Some(&authority.sign("ann"))));
    conn.next(0).method().is((10, 30));
    conn.tune_ok(2047, 131_072, 0);
    conn.open_vhost("/");
    conn.next(0).method().is((10, 41));
    let ch = conn.channel(1);
    ch.queue_declare("ann-1").ok();
    let text = "ACCESS_REFUSED - configure access to queue 'other' in vhost '/' refused for user 'ann'";
    ch.queue_declare("other").expect_close(403, (50, 10), text);
    let (_, connections) = api.get("/connections");
    assert_eq!(
        (&connections[0]["user"], &connections[0]["auth_mechanism"]),
        (&json!("ann"), &json!("EXTERNAL"))
    );
    let close = login_by_certificate(&tunnel(Some(&authority.sign("bob")))).expect_close_code(&[403]);
    assert!(close.text.contains("EXTERNAL"), "there is no user bob: {}", close.text);
    let without = tunnel(None).dial();
    let conn = without.send_protocol_header();
    let start = conn.next(0).method().is((10, 10));
    assert!(!String::from_utf8_lossy(&start.args).contains("EXTERNAL"));
    conn.start_ok("EXTERNAL", b"", "en_US", &without.capabilities);
    conn.expect_socket_closed();
}
