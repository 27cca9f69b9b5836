//! Tests of `registry.rs`.

use super::auth::{Challenge, parse_challenges, parse_token};
use super::*;

#[test]
fn addresses_follow_the_reference_and_the_configuration() {
    let at = |image: &str| {
        let image = ImageRef::parse(image).unwrap();
        url(&image, &["h:5000".to_owned()], "manifests", "1").unwrap()
    };
    assert_eq!(
        at("nginx").as_str(),
        "https://registry-1.docker.io/v2/library/nginx/manifests/1"
    );
    assert_eq!(
        at("h:5000/a/b").as_str(),
        "http://h:5000/v2/a/b/manifests/1"
    );
    assert_eq!(at("h:5001/a").as_str(), "https://h:5001/v2/a/manifests/1");
    for (registry, expected) in [
        ("localhost:5001", true),
        ("127.0.0.1:5001", true),
        ("[::1]:5001", true),
        ("h:5001", false),
        ("10.0.0.1:5001", false),
    ] {
        assert_eq!(is_loopback(&at(&format!("{registry}/a"))), expected);
    }
    assert_eq!(
        at("[fd00::1]:5000/a").as_str(),
        "https://[fd00::1]:5000/v2/a/manifests/1"
    );
}

#[test]
fn challenges_tokens_and_errors_are_read() {
    let header = r#"Bearer realm="https://a.example/token",service="a",Basic realm="x""#;
    let bearer = Challenge::Bearer {
        realm: "https://a.example/token".into(),
        service: Some("a".into()),
    };
    assert_eq!(
        parse_challenges(header),
        Some(vec![bearer, Challenge::Basic])
    );
    assert_eq!(parse_challenges("\u{1}"), None);
    assert_eq!(parse_token(br#"{"token":"t"}"#).unwrap(), "t");
    assert_eq!(parse_token(br#"{"access_token":"u"}"#).unwrap(), "u");
    assert!(parse_token(b"{}").is_err());
    let body = br#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"no","detail":{}}]}"#;
    assert_eq!(parse_errors(body), (true, "MANIFEST_UNKNOWN: no".into()));
    assert_eq!(parse_errors(b"<html>"), (false, String::new()));
}
