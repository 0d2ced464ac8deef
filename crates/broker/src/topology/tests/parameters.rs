//! Tests of global parameters.

use super::*;

fn put(name: &str, value: Option<&str>) -> Command {
    Command::PutParameter { name: name.to_owned(), value: value.map(str::to_owned) }
}

#[test]
fn parameters_are_replaced_and_restored() {
    let mut fixture = TestTopology::new();
    assert!(fixture.apply(put("cluster_name", Some("\"one\""))).created);
    assert!(!fixture.apply(put("cluster_name", Some("\"two\""))).created);
    fixture.apply(put("other", Some("{\"a\":[1]}")));
    let rows = fixture.topology.rows();
    let encoded: Vec<_> = rows.iter().map(|row| (row.key(), row.value())).collect();
    let read = encoded.iter().map(|(key, value)| Row::decode(&key.0, value).unwrap());
    let restored = Topology::restore(MailboxLayout::single_node(4), read).unwrap();
    let kept: Vec<_> = restored.parameters().collect();
    assert_eq!(kept, [("cluster_name", "\"two\""), ("other", "{\"a\":[1]}")]);
    assert_eq!(restored.parameter("other"), Some("{\"a\":[1]}"));
}

#[test]
fn deleting_a_parameter_removes_its_row_and_fails_if_it_is_missing() {
    let mut fixture = TestTopology::new();
    let row = |fixture: &TestTopology| {
        fixture.topology.rows().iter().any(|row| matches!(row, Row::Parameter { .. }))
    };
    fixture.apply(put("p", Some("1")));
    assert!(row(&fixture));
    let outcome = fixture.apply(put("p", None));
    assert_eq!(outcome.changes.len(), 1);
    assert!(!row(&fixture));
    assert_eq!(fixture.topology.apply(put("p", None)).unwrap_err().text, "no global parameter 'p'");
}

#[test]
fn a_parameter_that_would_select_the_vhost_of_mqtt_clients_is_refused() {
    for name in ["mqtt_port_to_vhost_mapping", "mqtt_default_vhosts"] {
        let error = TestTopology::new().topology.apply(put(name, Some("{}"))).unwrap_err();
        assert!(error.text.contains("VHOST:USER"), "{error:?}");
    }
}
