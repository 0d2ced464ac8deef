//! Policies, virtual hosts and limits after a restart and after a crash.

use std::fs;
use std::path::Path;

use warren::broker::policy::PolicyScope;
use warren::broker::topology::{Command, UserLimits, VhostLimits};

use super::broker::{TestBroker, clear_policy, int, text, vhost_metadata};

const USER_LIMITS: UserLimits = UserLimits { max_connections: Some(4), max_channels: Some(5) };
const VHOST_LIMITS: VhostLimits = VhostLimits { max_connections: Some(6), max_queues: Some(7) };

async fn declare(broker: &TestBroker) {
    let client = broker.client().await;
    client.declare("q", &[]).await;
    broker.set_policy("p", "^q$", &[("max-length", int(2)), ("overflow", text("reject-publish"))]).await;
    broker.set_policy("deleted", "", &[("max-length", int(1))]).await;
    broker.clear_policy("deleted").await;
    broker.set_operator_policy("op", "^q$", &[("max-length", int(1))]).await;
    let control = &broker.control;
    control.apply(Command::CreateVhost { name: "v".into() }).await.unwrap();
    control.apply(vhost_metadata("v", "for tests", "a,b", Some("quorum"))).await.unwrap();
    control.apply(Command::SetVhostLimits { name: "v".into(), limits: VHOST_LIMITS }).await.unwrap();
    control.apply(Command::SetUserLimits { name: "guest".into(), limits: USER_LIMITS }).await.unwrap();
}

async fn check(broker: &TestBroker) {
    let control = &broker.control;
    let names = |scope| {
        let policies = control.topology().policies("/", scope);
        policies.iter().map(|policy| policy.name.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(names(PolicyScope::User), ["p"]);
    assert_eq!(names(PolicyScope::Operator), ["op"]);
    let vhost = control.topology().vhost_settings("v").cloned().unwrap();
    assert_eq!((vhost.description.as_str(), vhost.tags.as_str()), ("for tests", "a,b"));
    assert_eq!((vhost.default_queue_type.as_deref(), vhost.limits), (Some("quorum"), VHOST_LIMITS));
    assert_eq!(control.topology().user("guest").map(|user| user.limits), Some(USER_LIMITS));
    let client = broker.client().await;
    assert!(client.publish("q", "1").await);
    assert!(!client.publish("q", "2").await, "the operator policy applies");
    broker.clear_policy("p").await;
    control.apply(clear_policy(PolicyScope::Operator, "op")).await.unwrap();
    assert!(client.publish("q", "3").await);
    assert_eq!(client.count("q").await, 2, "without policies only the declaration applies");
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_survive_a_restart() {
    let broker = TestBroker::new().await;
    declare(&broker).await;
    let broker = broker.restart().await;
    check(&broker).await;
}

/// Starts another node with a copy of the files, which is what a crash would leave.
#[tokio::test(flavor = "multi_thread")]
async fn settings_survive_a_crash() {
    let broker = TestBroker::new().await;
    declare(&broker).await;
    let dir = tempfile::tempdir().unwrap();
    copy(broker.dir.path(), dir.path());
    let copy_broker = TestBroker::start(dir).await;
    check(&copy_broker).await;
    assert_eq!(
        broker.control.topology().policies("/", PolicyScope::User).len(),
        1,
        "the first node still works"
    );
}

fn copy(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            fs::create_dir_all(&target).unwrap();
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
        }
    }
}
