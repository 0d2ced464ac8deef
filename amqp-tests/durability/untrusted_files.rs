//! A file is no more trusted than a client, and the files that Warren writes are for their owner alone.

use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};

use crate::support::backup::BackupFile;
use crate::support::broker::Broker;
use crate::support::http_api::HttpApi;
use crate::support::program::{run, warren};

#[test]
fn a_restore_stays_in_its_vhost_and_a_dry_run_lists_the_access_that_it_gives() {
    let Some(broker) = Broker::own() else { return };
    let (api, node) = (HttpApi::of(&broker), broker.management());
    api.put("/vhosts/tenant", &json!({}));
    for (name, source) in [("inside", "amqp:///tenant"), ("outside", "amqp:///%2F")] {
        let value =
            json!({"src-uri": source, "src-queue": "pay", "dest-uri": "amqp:///tenant", "dest-queue": "in"});
        assert_eq!(api.put(&format!("/parameters/shovel/tenant/{name}"), &json!({"value": value})).0, 201);
    }
    let (file, export) = (BackupFile::of(node), api.get("/definitions").1.to_string());
    assert_eq!(api.delete("/vhosts/tenant").0, 204);
    let restored = file.run("restore", node, &["--dry-run"]).expect_success().out;
    let imported = run(&[("WARREN_NODE", node)], &["import", "-", "--dry-run"], &export).expect_success().out;
    for text in [
        "user 'guest' (sets the password and the tags 'administrator')",
        "permission 'guest' in vhost 'tenant' (configure '.*'",
        "'shovel outside' in vhost 'tenant' (from amqp:///%2F queue 'pay' to amqp:///tenant queue 'in', with all",
    ] {
        assert!(restored.contains(text) && imported.contains(text), "{restored}{imported}");
    }
    for options in [&["--vhost", "tenant", "--dry-run"][..], &["--vhost", "tenant"]] {
        let output = file.run("restore", node, options);
        assert!(output.code == 6 && output.err.contains("connects to vhost '/'"), "{}", output.err);
    }
    let status = |name: &str| api.get(&format!("/parameters/shovel/tenant/{name}")).0;
    assert_eq!([status("inside"), status("outside")], [200, 404]);
}

/// Encodes a message as a backup does. `properties` begins with their flags.
fn saved(arrived_ms: u64, key: &[u8], class: u8, properties: &[u8]) -> Vec<u8> {
    let number = |mut number: u64| {
        let mut bytes = Vec::new();
        while number > 127 {
            bytes.push(number.to_le_bytes()[0] | 128);
            number >>= 7;
        }
        [bytes, vec![number.to_le_bytes()[0]]].concat()
    };
    let header = [&[0, class, 0, 0][..], &1_u64.to_be_bytes(), properties].concat();
    let parts = [&[][..], key, &header, b"x", &[]];
    let lengths = parts.map(|part| number(part.len() as u64)).concat();
    [vec![0], number(arrived_ms), vec![0; 5], lengths, parts.concat()].concat()
}

fn headers(table: &[u8]) -> Vec<u8> {
    [&[0x20, 0][..], &u32::try_from(table.len()).expect("a small table").to_be_bytes(), table].concat()
}

#[test]
fn restored_messages_pass_the_checks_of_a_publish() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().ok();
    ch.queue_declare("ttl").durable().arg("x-message-ttl", 1).ok();
    let restore = |queue: &str, messages: Vec<u8>| -> Value {
        let url = format!("http://{}/api/restore/messages?vhost=%2F&queue={queue}", broker.management());
        let response = ureq::post(url).header("authorization", "Basic Z3Vlc3Q6Z3Vlc3Q=").send(&messages[..]);
        response.expect("a response").body_mut().read_json().expect("JSON")
    };
    let large = [&b"\x01hS"[..], &200_000_u32.to_be_bytes(), &vec![b'x'; 200_000]].concat();
    let cases = [
        (saved(1, b"q", 60, b"\x20\0\xff\xff\xff\xff"), "truncated"),
        (saved(1, b"\xff", 60, &[0, 0]), "UTF-8"),
        (saved(1, &[b'k'; 256], 60, &[0, 0]), "255 bytes"),
        (saved(1, b"q", 50, &[0, 0]), "content header"),
        (saved(1, b"q", 60, b"\x01\0\x04soon"), "invalid expiration"),
        (saved(1, b"q", 60, &headers(b"\x02CCt\x01")), "unacceptable_type_in_header"),
        (saved(1, b"q", 60, &headers(&large)), "limits.frame_max_bytes"),
    ];
    for (invalid, reason) in &cases {
        let outcome = restore("q", [invalid.clone(), saved(1, b"q", 60, &[0, 0])].concat());
        assert!(outcome["reason"].as_str().is_some_and(|text| text.contains(reason)), "{outcome}");
        assert_eq!([&outcome["stored"], &outcome["refused"]], [1, 1]);
    }
    assert_eq!(ch.pull_all("q").len(), cases.len());
    let with_own_headers = [&b"\x01hS"[..], &132_000_u32.to_be_bytes(), &vec![b'x'; 132_000]].concat();
    assert_eq!(restore("ttl", saved(1, b"ttl", 60, &headers(&with_own_headers)))["stored"], 1);
    assert_eq!(restore("ttl", saved(1 << 50, b"ttl", 60, &[0, 0]))["stored"], 1);
    ch.await_ready("ttl", 0);
}

#[test]
fn exports_and_the_data_directory_are_private() {
    let Some(broker) = Broker::own() else { return };
    let export = BackupFile::new();
    warren(&broker, &["export", &export.path]).expect_success();
    let mut paths = vec![export.path.as_str().into(), broker.data_dir()];
    while let Some(path) = paths.pop() {
        // The broker may have renamed or deleted a file in the meantime.
        let Ok(metadata) = std::fs::metadata(&path) else { continue };
        assert_eq!(metadata.permissions().mode() & 0o077, 0, "{}", path.display());
        paths.extend(std::fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
    }
}
