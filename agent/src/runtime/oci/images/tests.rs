//! Tests of `images.rs`.

use super::*;

#[test]
fn names_are_shown_as_people_write_them() {
    let record = |reference: &str| ImageRecord {
        reference: reference.into(),
        digests: vec!["sha256:own".into(), "sha256:index".into()],
        ..ImageRecord::default()
    };
    let id = digest_of(b"x");
    let image = Named {
        id: id.clone(),
        records: vec![
            record("docker.io/library/nginx:1"),
            record("docker.io/me/app:2"),
            record("host:5000/app:3@sha256:pin"),
            record(&id),
        ],
    };
    assert_eq!(image.tags(), ["nginx:1", "me/app:2"]);
    let digests = image.digests();
    assert!(
        digests.contains(&"nginx@sha256:index".to_owned()),
        "{digests:?}"
    );
    assert!(
        digests.contains(&"host:5000/app@sha256:pin".to_owned()),
        "{digests:?}"
    );
}

#[test]
fn layers_are_named_as_docker_names_them() {
    let layers = ["sha256:a".to_owned(), "sha256:b".to_owned()];
    let expected = digest_of(b"sha256:a sha256:b");
    assert_eq!(chain(&layers), ["sha256:a".to_owned(), expected]);
}
