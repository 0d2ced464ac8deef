//! Tests of permissions.

use crate::rights::{PermissionSpec, Right, TopicPermissionSpec};

use super::*;

fn user(name: &str) -> Command {
    Command::PutUser { name: name.to_owned(), password_hash: String::new(), tags: String::new() }
}

fn set(user: &str, vhost: &str, [configure, write, read]: [&str; 3]) -> Command {
    let [configure, write, read] = [configure, write, read].map(str::to_owned);
    let spec = PermissionSpec { configure, write, read };
    Command::SetPermissions { user: user.to_owned(), vhost: vhost.to_owned(), spec }
}

fn clear(user: &str, vhost: &str) -> Command {
    Command::ClearPermissions { user: user.to_owned(), vhost: vhost.to_owned() }
}

fn topic(exchange: &str, write: &str) -> Command {
    let spec = TopicPermissionSpec { write: write.to_owned(), read: String::new() };
    let (user, vhost) = ("u".to_owned(), "/".to_owned());
    Command::SetTopicPermissions { user, vhost, exchange: exchange.to_owned(), spec }
}

fn clear_topic(exchange: Option<&str>) -> Command {
    let exchange = exchange.map(str::to_owned);
    Command::ClearTopicPermissions { user: "u".to_owned(), vhost: "/".to_owned(), exchange }
}

fn allows(topology: &Topology, right: Right, name: &str) -> bool {
    topology.user("u").unwrap().permissions_in("/").is_some_and(|rights| rights.allows(right, name))
}

fn allows_key(topology: &Topology, key: &str) -> bool {
    let rights = topology.user("u").unwrap().permissions_in("/");
    rights.is_none_or(|rights| rights.allows_key(Right::Write, "amq.topic", key, None))
}

fn restored(topology: &Topology) -> Topology {
    Topology::restore(MailboxLayout::single_node(4), topology.rows().into_iter()).unwrap()
}

#[test]
fn a_new_user_has_no_permissions_and_granted_ones_are_restored() {
    let mut fixture = TestTopology::new();
    fixture.apply(user("u"));
    assert!(!allows(&fixture.topology, Right::Read, "q"));
    let version = fixture.topology.version();
    assert!(fixture.apply(set("u", "/", ["", "^q$", ".*"])).created);
    assert!(fixture.topology.version() > version, "open connections notice by the version");
    assert!(!fixture.apply(set("u", "/", ["", "^q$", ".*"])).created);
    fixture.apply(user("u"));
    for topology in [&fixture.topology, &restored(&fixture.topology)] {
        assert!(allows(topology, Right::Read, "x") && allows(topology, Right::Write, "q"));
        assert!(!allows(topology, Right::Write, "qq") && !allows(topology, Right::Configure, "q"));
    }
    fixture.apply(clear("u", "/"));
    assert!(!allows(&fixture.topology, Right::Read, "x"));
    let missing = "Channel 404 NOT_FOUND - no permissions for user 'u' in vhost '/'";
    assert_eq!(fixture.error_of(clear("u", "/")), missing);
}

#[test]
fn permissions_require_an_existing_user_and_vhost() {
    let mut fixture = TestTopology::new();
    fixture.apply(user("u"));
    assert_eq!(fixture.error_of(set("v", "/", [""; 3])), "Channel 404 NOT_FOUND - no user 'v'");
    assert_eq!(fixture.error_of(set("u", "v", [""; 3])), "Connection 530 NOT_ALLOWED - vhost v not found");
    assert!(fixture.error_of(set("u", "/", ["(", "", ""])).contains("missing closing parenthesis"));
    assert!(fixture.error_of(topic("x", "[")).contains("regular expression"));
}

#[test]
fn permissions_are_deleted_with_the_user_and_with_the_vhost() {
    let mut fixture = TestTopology::new();
    let rows = |fixture: &TestTopology| fixture.topology.rows();
    fixture.apply(Command::CreateVhost { name: "v".to_owned() });
    let before = rows(&fixture);
    fixture.apply(user("u"));
    let with_user = rows(&fixture);
    fixture.apply(set("u", "/", [".*"; 3]));
    let with_rights = rows(&fixture);
    fixture.apply(set("u", "v", [".*"; 3]));
    fixture.apply(Command::DeleteVhost { name: "v".to_owned() });
    fixture.apply(Command::CreateVhost { name: "v".to_owned() });
    assert_eq!(rows(&fixture), with_rights);
    fixture.apply(topic("amq.topic", "^a"));
    fixture.apply(Command::DeleteUser { name: "u".to_owned() });
    assert_eq!(rows(&fixture), before);
    fixture.apply(user("u"));
    assert_eq!(rows(&fixture), with_user);
}

#[test]
fn topic_permissions_restrict_routing_keys() {
    let mut fixture = TestTopology::new();
    fixture.apply(user("u"));
    assert!(allows_key(&fixture.topology, "b"));
    fixture.apply(topic("amq.topic", "^{username}$"));
    fixture.apply(topic("other", ""));
    for topology in [&fixture.topology, &restored(&fixture.topology)] {
        assert!(allows_key(topology, "u") && !allows_key(topology, "b"));
    }
    fixture.apply(clear_topic(Some("amq.topic")));
    assert!(allows_key(&fixture.topology, "b"));
    assert_eq!(fixture.topology.user("u").unwrap().permissions_in("/").unwrap().topics.len(), 1);
    fixture.apply(clear_topic(None));
    assert!(fixture.topology.user("u").unwrap().permissions_in("/").is_none());
    assert!(fixture.error_of(clear_topic(None)).contains("no topic permissions for user 'u'"));
}

#[test]
fn large_patterns_are_refused() {
    let mut fixture = TestTopology::new();
    fixture.apply(user("u"));
    let large = "(a{400}){400}";
    for command in [set("u", "/", ["", "", large]), topic("amq.topic", large)] {
        assert!(fixture.error_of(command).contains("pattern needs too much memory"));
    }
}
