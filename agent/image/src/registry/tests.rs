//! Tests of `registry.rs`.

use super::auth::{Challenge, parse_challenges, parse_token};
use super::*;

#[test]
fn addresses_follow_the_reference() {
    for (image, expected) in [
        ("nginx", "https://registry-1.docker.io/v2/library/nginx"),
        ("h:5000/a/b", "https://h:5000/v2/a/b"),
        ("[fd00::1]:5000/a", "https://[fd00::1]:5000/v2/a"),
    ] {
        let found = url(&ImageRef::parse(image).unwrap(), "manifests", "1");
        assert_eq!(found.unwrap().as_str(), format!("{expected}/manifests/1"));
    }
}

#[test]
fn retry_after_is_seconds_or_a_date() {
    let now = "2026-01-01T00:00:00Z".parse().unwrap();
    for (header, expected) in [
        ("3", Some(3)),
        ("Thu, 01 Jan 2026 00:00:30 GMT", Some(30)),
        ("Wed, 31 Dec 2025 00:00:00 GMT", Some(0)),
        ("-1", None),
        ("soon", None),
    ] {
        let found = error::parse_retry_after(header, now);
        assert_eq!(found, expected.map(Duration::from_secs), "{header}");
    }
}

#[test]
fn challenges_tokens_and_errors_are_read() {
    let header = r#"Bearer realm="https://a.example/token",service="a",Basic realm="x""#;
    let bearer = Challenge::Bearer {
        realm: "https://a.example/token".into(),
        service: Some("a".into()),
        scope: None,
    };
    assert_eq!(
        parse_challenges(header),
        Some(vec![bearer, Challenge::Basic])
    );
    assert_eq!(parse_challenges("\u{1}"), None);
    assert_eq!(
        parse_token(br#"{"token":"t","expires_in":300}"#).unwrap(),
        ("t".into(), Duration::from_secs(300))
    );
    assert_eq!(
        parse_token(br#"{"access_token":"u"}"#).unwrap(),
        ("u".into(), Duration::from_secs(60))
    );
    assert!(parse_token(b"{}").is_err());
    let body = br#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"no","detail":{}}]}"#;
    assert_eq!(parse_errors(body), (true, "MANIFEST_UNKNOWN: no".into()));
    assert_eq!(parse_errors(b"<html>"), (false, String::new()));
}
