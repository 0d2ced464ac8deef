//! TLS: versions, client certificates, and replacing certificates while clients are connected.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use tokio_rustls::rustls::{ClientConnection, version};

use crate::support::certificates::{Authority, Folder, Signed, pair};
use crate::support::program::{output_of, run};
use crate::support::tunnel::Tunnel;
use crate::support::wire::*;

/// Publishes and gets messages of different sizes.
fn assert_works(conn: &Conn) {
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.confirm_select().ok();
    for size in [0, 1, 100, 5_000, 300_000, 2_000_000] {
        let body = vec![7; size];
        ch.publish("", &queue, &body).send();
        assert!(ch.confirm().acked);
        assert_eq!(ch.get_soon(&queue).body.len(), size);
    }
}

#[test]
fn clients_can_use_tls_1_2_and_1_3() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let Some(broker) = Broker::own_with(&folder.config(&authority.sign("localhost"))) else { return };
    for version in [&version::TLS12, &version::TLS13] {
        let config = authority.client_with(None, &[version]);
        assert_works(&Tunnel::tls(broker.tls(), config, "localhost").open());
    }
    let plain = broker.connect();
    assert_works(&plain);
}

#[test]
fn a_certificate_of_x509_version_1_is_presented_to_clients() {
    let (pem, folder) = (include_str!("../fixtures/x509-version-1.pem"), Folder::new());
    let signed = Signed { certificate: pem.to_owned(), key: pem.to_owned() };
    let Some(broker) = Broker::own_with(&folder.config(&signed)) else { return };
    let mut client =
        ClientConnection::new(Authority::new("ours").client().into(), "localhost".try_into().unwrap())
            .unwrap();
    let error = client.complete_io(&mut TcpStream::connect(broker.tls()).unwrap()).unwrap_err();
    assert!(error.to_string().contains("UnsupportedCertVersion"), "rustls has seen it: {error}");
}

#[test]
fn thousands_of_messages_are_delivered_over_tls() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let Some(broker) = Broker::own_with(&folder.config(&authority.sign("localhost"))) else { return };
    let conn = Tunnel::tls(broker.tls(), authority.client(), "localhost").open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.consume(&queue, "c").no_ack().ok();
    for number in 0..5_000_u32 {
        ch.publish("", &queue, number.to_be_bytes()).send();
    }
    for number in 0..5_000_u32 {
        assert_eq!(ch.delivery().body, number.to_be_bytes());
    }
    conn.close();
    conn.expect_socket_closed();
}

#[test]
fn clients_reject_expired_certificates_and_those_of_other_hosts() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let Some(broker) = Broker::own_with(&folder.config(&authority.sign("mq.example"))) else { return };
    let failure = Tunnel::tls(broker.tls(), authority.client(), "localhost").failure();
    assert!(failure.contains("certificate"), "{failure}");
    assert_works(&Tunnel::tls(broker.tls(), authority.client(), "mq.example").open());
    let expired = Folder::new();
    let config = expired.config(&authority.sign_until("localhost", 2001));
    let Some(broker) = Broker::own_with(&config) else { return };
    let failure = Tunnel::tls(broker.tls(), authority.client(), "localhost").failure();
    assert!(failure.to_ascii_lowercase().contains("expired"), "{failure}");
}

#[test]
fn required_client_certificates_are_verified() {
    let (ours, others, folder) = (Authority::new("ours"), Authority::new("others"), Folder::new());
    let config = folder.config(&ours.sign("localhost")) + &folder.ca(&ours) + "verify = \"required\"\n";
    let Some(broker) = Broker::own_with(&config) else { return };
    let versions: &[_] = &[&version::TLS13, &version::TLS12];
    let with = |certificate: Option<&Signed>| {
        Tunnel::tls(broker.tls(), ours.client_with(certificate, versions), "localhost")
    };
    assert_works(&with(Some(&ours.sign("client"))).open());
    for (certificate, expected_text) in [
        (None, "certificate"),
        (Some(ours.sign_until("client", 2001)), "expired"),
        (Some(others.sign("client")), ""),
    ] {
        let failure = with(certificate.as_ref()).failure().to_ascii_lowercase();
        assert!(failure.contains(expected_text) && !failure.is_empty(), "{failure}");
    }
    for reason in ["has sent no certificate", "certificate has expired", "is not signed by a CA in tls.ca"] {
        broker.log_with(&["client certificate refused", reason, "remedy="]);
    }
}

#[test]
fn a_key_with_a_password_is_decrypted() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let server = authority.sign("localhost");
    let encrypted = |arguments: &str| {
        let mut openssl = std::process::Command::new("openssl");
        let key =
            output_of(openssl.args(arguments.split(' ')).args(["-passout", "pass:secret"]), &server.key);
        folder.config(&Signed { key: key.expect_success().out, ..server.clone() })
    };
    let check = |config: String| {
        run(&[], &["config", "check", &folder.put("warren.toml", &config).display().to_string()], "")
    };
    let password = "key_password = \"secret\"\n";
    check(encrypted("pkcs8 -topk8 -v2 des3 -v2prf hmacWithSHA1") + password).expect_success();
    assert!(check(encrypted("ec -aes256") + password).err.contains("openssl pkcs8 -topk8"));
    let config = encrypted("pkey -aes256");
    assert!(check(config.clone()).err.contains("set tls.key_password"));
    assert!(check(config.clone() + "key_password = \"wrong\"").err.contains("does not decrypt"));
    let Some(broker) = Broker::own_with(&(config + password)) else { return };
    assert_works(&Tunnel::tls(broker.tls(), authority.client(), "localhost").open());
}

#[test]
fn optional_client_certificates_are_verified_if_present() {
    let (ours, others, folder) = (Authority::new("ours"), Authority::new("others"), Folder::new());
    let config = folder.config(&ours.sign("localhost")) + &folder.ca(&ours) + "verify = \"optional\"\n";
    let Some(broker) = Broker::own_with(&config) else { return };
    assert_works(&Tunnel::tls(broker.tls(), ours.client(), "localhost").open());
    let client_config = ours.client_with(Some(&others.sign("client")), &[&version::TLS13]);
    let failure = Tunnel::tls(broker.tls(), client_config, "localhost").failure();
    assert!(!failure.is_empty());
}

#[test]
fn tls_versions_below_the_minimum_are_refused() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let config = folder.config(&authority.sign("localhost")) + "min_version = \"1.3\"\n";
    let Some(broker) = Broker::own_with(&config) else { return };
    let old = authority.client_with(None, &[&version::TLS12]);
    let failure = Tunnel::tls(broker.tls(), old, "localhost").failure();
    assert!(failure.to_ascii_lowercase().contains("version"), "{failure}");
    assert_works(&Tunnel::tls(broker.tls(), authority.client(), "localhost").open());
}

#[test]
fn the_certificate_is_selected_by_host_name() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let mut config = folder.config(&authority.sign("localhost"));
    for (index, name) in ["one.example", "*.two.example"].into_iter().enumerate() {
        let (certificate, key) = folder.put_signed(&index.to_string(), &authority.sign(name));
        config += &format!("[[tls.certificates]]\nnames = [{name:?}]\n{}", pair(&certificate, &key));
    }
    let Some(broker) = Broker::own_with(&config) else { return };
    for host in ["localhost", "one.example", "mq.two.example"] {
        assert_works(&Tunnel::tls(broker.tls(), authority.client(), host).open());
    }
    let failure = Tunnel::tls(broker.tls(), authority.client(), "three.example").failure();
    assert!(failure.contains("certificate"), "{failure}");
}

#[test]
fn replaced_certificates_apply_to_new_connections() {
    let (first, second, folder) = (Authority::new("first"), Authority::new("second"), Folder::new());
    let Some(broker) = single_node(|| Broker::own_with(&folder.config(&first.sign("localhost")))) else {
        return;
    };
    let old = Tunnel::tls(broker.tls(), first.client(), "localhost").open();
    let old = old.channel(1);
    let queue = old.temp_queue();
    folder.put_signed("server", &second.sign("localhost"));
    let tunnel = Tunnel::tls(broker.tls(), second.client(), "localhost");
    let new = eventually("the new certificate", || tunnel.dial().try_open());
    old.put(&queue, "still connected");
    assert_eq!(old.get_soon(&queue).body, b"still connected");
    assert_works(&new);
    folder.put("server.pem", "no certificate");
    broker.log_with(&["the previous ones stay in use"]);
    std::thread::sleep(Duration::from_millis(2500));
    assert_eq!(broker.log().matches("the previous ones stay in use").count(), 1, "the error is logged once");
    assert_works(&tunnel.open());
    old.put(&queue, "still connected");
    assert_eq!(old.get_soon(&queue).body, b"still connected");
}

#[test]
fn certificates_for_cluster_connections_are_reloaded() {
    let (authority, folder) = (Authority::new("nodes"), Folder::new());
    let (certificate, key) = folder.put_signed("node", &authority.sign("localhost"));
    let files = [("ca", folder.put("ca.pem", &authority.pem())), ("certificate", certificate), ("key", key)];
    let files = files.map(|(name, file)| format!("tls_{name} = {file:?}\n")).concat();
    let config = format!("[cluster]\nbind = \"127.0.0.1:0\"\nsecret = \"of the nodes\"\n{files}");
    let Some(broker) = single_node(|| Broker::own_with(&config)) else { return };
    folder.put("node.pem", "no certificate");
    let error_count = || broker.log().matches("the previous ones stay in use").count();
    eventually("a log message", || (error_count() == 1).then_some(()));
    broker.signal("HUP");
    eventually("a second log message after SIGHUP", || (error_count() == 2).then_some(()));
}

#[test]
fn a_key_that_does_not_match_the_certificate_prevents_startup() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let (server, other) = (authority.sign("localhost"), authority.sign("localhost"));
    let (certificate, _) = folder.put_signed("server", &server);
    let (_, key) = folder.put_signed("other", &other);
    let file = folder.put("warren.toml", &format!("[tls]\n{}", pair(&certificate, &key)));
    let data = folder.path("data");
    let output = std::process::Command::new(program())
        .args(["server", "--bind", "127.0.0.1:0", "--management-bind", "off", "--metrics-bind", "off"])
        .arg("--data-dir")
        .arg(data)
        .arg("--config")
        .arg(file)
        .output()
        .expect("the program runs");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && said.contains("server.pem") && said.contains("other.key"), "{said}");
    assert!(said.contains("warren.toml: tls.certificate: "), "{said}");
}

#[test]
fn connections_without_tls_on_the_tls_port_are_closed() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    // The proper client at the end has the same time, also on a busy machine.
    let config = folder.config(&authority.sign("localhost")) + "[listener]\nhandshake_timeout_ms = 3000\n";
    let Some(broker) = Broker::own_with(&config) else { return };
    for said in [b"AMQP\x00\x00\x09\x01".as_slice(), b"\x16\x03", b""] {
        let mut socket = TcpStream::connect(broker.tls()).expect("the broker listens");
        socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a socket option");
        socket.write_all(said).expect("the socket is open");
        let mut response = Vec::new();
        // The connection may also end with a reset.
        let _ = socket.read_to_end(&mut response);
        assert!(!response.starts_with(b"AMQP"), "{response:?}");
    }
    assert_works(&Tunnel::tls(broker.tls(), authority.client(), "localhost").open());
}

#[test]
fn the_http_api_is_available_over_tls() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let config = folder.config(&authority.sign("localhost")) + "[management]\ntls_bind = \"127.0.0.1:0\"\n";
    let Some(broker) = Broker::own_with(&config) else { return };
    let tunnel = Tunnel::tls(broker.https(), authority.client(), "localhost");
    let mut socket = TcpStream::connect(tunnel.address()).expect("a tunnel");
    socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a socket option");
    socket
        .write_all(b"GET /api/whoami HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .expect("the socket is open");
    let mut response = String::new();
    let _ = socket.read_to_string(&mut response);
    assert!(response.starts_with("HTTP/1.1 401 "), "{response}");
}

#[test]
fn the_command_line_trusts_a_given_authority() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let config = folder.config(&authority.sign("127.0.0.1")) + "[management]\ntls_bind = \"127.0.0.1:0\"\n";
    let Some(broker) = Broker::own_with(&config) else { return };
    let node = format!("https://{}", broker.https());
    let file = |name: &str, text: &str| folder.put(name, text).display().to_string();
    let ours = file("ours.pem", &authority.pem());
    let others = file("others.pem", &Authority::new("others").pem());
    let status = |more: &[&str]| run(&[("WARREN_NODE", &node)], &[&["status"], more].concat(), "");
    status(&["--ca-cert", &ours]).expect_success();
    run(&[("WARREN_NODE", &node), ("WARREN_CA_CERT", &ours)], &["status"], "").expect_success();
    for arguments in [&[][..], &["--ca-cert", &others]] {
        let refused = status(arguments);
        assert!(refused.code == 3 && refused.err.contains("--ca-cert"), "{}", refused.err);
    }
    for bad in [&file("empty.pem", ""), "/nowhere"] {
        let refused = status(&["--ca-cert", bad]);
        assert!(refused.code == 1 && refused.err.contains(bad), "{}", refused.err);
    }
}

#[test]
fn failed_handshakes_on_the_https_port_only_close_the_connection() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let config = folder.config(&authority.sign("localhost")) + "[management]\ntls_bind = \"127.0.0.1:0\"\n";
    let Some(broker) = Broker::own_with(&config) else { return };
    for _ in 0..20 {
        Tunnel::tls(broker.https(), Authority::new("others").client(), "localhost").failure();
        let mut socket = TcpStream::connect(broker.https()).expect("the broker listens");
        socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a socket option");
        socket.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("the socket is open");
        // The connection may also end with a reset.
        let _ = socket.read_to_end(&mut Vec::new());
    }
    assert!(!broker.log().contains("panicked"), "{}", broker.log());
}
