//! Tests of `[cluster]`: the example file shows the defaults, and errors explain what is wrong.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::values::DEFAULTS;
use super::{ClusterConfig, Config, Minority, Secret};

const EXAMPLE: &str = include_str!("../../../config/warren.toml");
const NODES: [&str; 3] = [
    include_str!("../../../config/cluster/node1.toml"),
    include_str!("../../../config/cluster/node2.toml"),
    include_str!("../../../config/cluster/node3.toml"),
];

#[test]
fn every_key_of_a_cluster_has_one_line_of_comment() {
    let lines: Vec<&str> = EXAMPLE.lines().skip_while(|line| *line != "#[cluster]").collect();
    let keys = lines.iter().enumerate().filter(|(_, line)| is_key(line));
    for (number, line) in keys {
        let is_commented = lines[number - 1].starts_with("# ") && !lines[number - 2].starts_with("# ");
        assert!(is_commented, "{line}");
    }
}

#[test]
fn the_example_documents_the_ranges_of_a_cluster() {
    let defaults = DEFAULTS["cluster"].as_table().unwrap();
    for (key, _) in defaults.iter().filter(|(_, value)| value.is_integer()) {
        let at = EXAMPLE.lines().position(|line| line.starts_with(&format!("#{key} = "))).unwrap();
        let comment = EXAMPLE.lines().nth(at - 1).unwrap();
        for out_of_range in [i64::MIN, i64::MAX] {
            let problem = parse(&format!("{key} = {out_of_range}")).unwrap_err();
            let (_, allowed) = problem.rsplit_once("must be in the range ").unwrap();
            let is_documented = comment.contains(allowed) || key == "election_timeout_ms";
            assert!(is_documented, "{key} allows {allowed}, its comment says: {comment}");
        }
    }
}

#[test]
fn without_the_section_a_node_has_no_cluster() {
    assert_eq!(Config::load(None).unwrap().cluster, None);
    let cluster = parse("").unwrap();
    assert_eq!(cluster.advertise(cluster.bind), "127.0.0.1:25682");
    assert_eq!(cluster.minority, Minority::Block);
    assert_eq!((cluster.groups, cluster.replicas, cluster.security.secret), (16, 0, None));
}

#[test]
fn the_three_example_nodes_differ_in_everything_but_their_seeds() {
    let nodes = NODES.map(|text| Config::parse(Path::new("node.toml"), text).unwrap());
    let clusters: Vec<_> = nodes.iter().map(|node| node.cluster.clone().unwrap()).collect();
    for (index, node) in nodes.iter().enumerate() {
        // `scripts/cluster` uses the same directories, so both can be used for one cluster.
        let data_dir = format!("./cluster-data/node{}/data", index + 1);
        assert_eq!(node.node.data_dir, Path::new(&data_dir));
        for other in &nodes[..index] {
            assert_ne!(node.listener.bind, other.listener.bind);
            assert_ne!(node.management.bind, other.management.bind);
            assert_ne!(node.metrics.bind, other.metrics.bind);
            assert_ne!(node.node.data_dir, other.node.data_dir);
            assert_ne!(node.node.name, other.node.name, "cluster.name is the name of the node");
            let (cluster, other) = (node.cluster.clone().unwrap(), other.cluster.clone().unwrap());
            assert_ne!(cluster.bind, other.bind);
            assert_eq!(cluster.seeds, other.seeds);
        }
    }
    let binds: Vec<String> = clusters.iter().map(|cluster| cluster.bind.to_string()).collect();
    assert_eq!(clusters[0].seeds, binds);
}

#[test]
fn the_client_address_is_reachable() {
    let any: SocketAddr = "0.0.0.0:5672".parse().unwrap();
    let secret = "secret = \"long enough\"\n";
    let client_address = |text: &str, listener| {
        let cluster = parse(text).unwrap();
        cluster.client_address(listener, cluster.bind)
    };
    assert_eq!(client_address("", any), "127.0.0.1:5672");
    assert_eq!(client_address("", "10.0.0.7:5673".parse().unwrap()), "10.0.0.7:5673");
    assert_eq!(client_address("client_address = \"broker.example:5672\"", any), "broker.example:5672");
    let advertised = format!("{secret}bind = \"0.0.0.0:25682\"\nadvertise = \"node1.example:25682\"");
    assert_eq!(client_address(&advertised, any), "node1.example:5672");
}

#[test]
fn a_secret_is_read_from_a_file_without_its_line_break_and_stays_hidden() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "not to be seen\n").unwrap();
    let cluster = parse(&format!("secret_file = \"{}\"", file.path().display())).unwrap();
    assert_eq!(cluster.security.secret, Some(Secret(b"not to be seen".to_vec())));
    assert!(!format!("{cluster:?}").contains("not to be seen"));
}

#[test]
fn certificates_need_a_secret_too() {
    let text = "tls_ca = \"ca.pem\"\ntls_certificate = \"node.pem\"\ntls_key = \"key.pem\"";
    for bind in ["127.0.0.1:25682", "10.0.0.1:25682"] {
        let error = parse(&format!("bind = \"{bind}\"\n{text}")).unwrap_err();
        let expected = "cluster.secret_file is \"\", but must be a file with a secret that all nodes share, because the CA";
        assert!(error.contains(expected), "{error}");
    }
    let tls = parse(&format!("secret = \"long enough\"\n{text}")).unwrap().security.tls.unwrap();
    assert_eq!(
        (tls.ca, tls.certificate, tls.key),
        (PathBuf::from("ca.pem"), PathBuf::from("node.pem"), PathBuf::from("key.pem"))
    );
}

#[test]
fn errors_explain_what_a_cluster_needs() {
    let cases = [
        ("bind = \"localhost\"", "cluster.bind is \"localhost\", but must be an IP address and a port"),
        (
            "bind = \"0.0.0.0:1\"",
            "cluster.advertise is \"\", but must be the host and port where other nodes reach",
        ),
        (
            "bind = \"10.0.0.1:1\"",
            "cluster.secret_file is \"\", but must be a file with a secret that all nodes",
        ),
        ("advertise = \"node1\"", "cluster.advertise is \"node1\", but must be a host and a port such as"),
        ("seeds = [\"a:1\", \"b:\"]", "cluster.seeds is \"b:\", but must be a host and a port such as"),
        ("seeds = [\"::1:1\"]", "cluster.seeds is \"::1:1\", but must be a host and a port such as"),
        ("seeds = [\"a:70000\"]", "cluster.seeds is \"a:70000\", but must be a host and a port such as"),
        ("name = \"a b\"", "cluster.name is \"a b\", but must be 1 to 64 letters, digits"),
        ("secret = \"short\"", "cluster.secret is a secret of 5 bytes, but must be 8 to 1024 bytes"),
        ("secret = \"long enough\"\nsecret_file = \"f\"", "must be empty, because cluster.secret is set"),
        (
            "secret_file = \"/nowhere/s\"",
            "\"/nowhere/s\" (No such file or directory (os error 2)), but must be a",
        ),
        (
            "tls_ca = \"ca.pem\"",
            "cluster.tls_certificate is \"\", but must be a PEM file: tls_ca, tls_certificate",
        ),
        ("tick_ms = 200", "cluster.election_timeout_ms is 400, but must be in the range 800 to 60000"),
        ("minority = \"lose\"", "cluster.minority is \"lose\", but must be \"block\" or \"nack\""),
        ("seed = []", "unknown key cluster.seed;"),
        (
            "[storage]\nsync = \"interval\"",
            "storage.sync is \"interval\", but must be \"always\" with [cluster]: otherwise",
        ),
        (
            "[storage]\nsync = \"os\"",
            "storage.sync is \"os\", but must be \"always\" with [cluster]: otherwise",
        ),
    ];
    for (text, expected) in cases {
        let problem = parse(text).unwrap_err();
        assert!(problem.contains(expected), "{text:?} gave: {problem}");
        assert!(!problem.contains("long enough"), "{problem}");
    }
}

fn parse(text: &str) -> Result<ClusterConfig, String> {
    let text = format!("[cluster]\n{text}");
    let config = Config::parse(Path::new("example.toml"), &text).map_err(|problem| problem.to_string())?;
    Ok(config.cluster.unwrap())
}

fn is_key(line: &str) -> bool {
    line.starts_with('#') && !line.starts_with("# ") && line.contains(" = ")
}
