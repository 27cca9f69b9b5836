//! Tests of network lookup and filters.

use super::*;

fn network(name: &str, id: &str) -> Network {
    Network {
        name: name.to_owned(),
        id: id.to_owned(),
        scope: "swarm".to_owned(),
        driver: "overlay".to_owned(),
        labels: [("a".to_owned(), "1".to_owned())].into(),
        ..Network::default()
    }
}

#[test]
fn a_network_is_found_by_id_then_name_then_id_prefix() {
    let all = [
        network("abc", "x1"),
        network("x1", "abcd"),
        network("n", "abce"),
    ];
    let found = |reference| find(&all, reference).map(|network| network.id.as_str());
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
