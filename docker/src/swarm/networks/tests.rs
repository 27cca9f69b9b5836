//! Tests of network lookup and filters.

use serde_json::json;

use super::*;

fn network(name: &str, id: &str) -> Value {
    json!({"Name": name, "Id": id, "Scope": "swarm", "Driver": "overlay", "Labels": {"a": "1"}})
}

#[test]
fn a_network_is_found_by_id_then_name_then_id_prefix() {
    let all = [
        network("abc", "x1"),
        network("x1", "abcd"),
        network("n", "abce"),
    ];
    let found = |reference| find(&all, reference).map(|network| text(network, "Id"));
    assert_eq!(found("x1").unwrap(), "x1");
    assert_eq!(found("abc").unwrap(), "x1");
    assert_eq!(found("abce").unwrap(), "abce");
    assert_eq!(
        found("ab").unwrap_err().message,
        "network ab is ambiguous (2 matches found based on ID prefix)"
    );
    assert_eq!(found("z").unwrap_err().message, "network z not found");
    assert!(found("").is_err());
}

#[test]
fn networks_are_filtered_as_dockers_are() {
    let passes = |text: &str| {
        let filters = Filters::parse(text).unwrap();
        super::passes(&filters, &network("my-net", "x1"))
    };
    assert!(passes(
        r#"{"name":["-ne"],"driver":["overlay"],"label":["a=1"]}"#
    ));
    assert!(passes(r#"{"type":{"custom":true},"scope":{"swarm":true}}"#));
    for other in [
        r#"{"type":["builtin"]}"#,
        r#"{"id":["1"]}"#,
        r#"{"scope":["local"]}"#,
    ] {
        assert!(!passes(other), "{other}");
    }
}
