//! Tests of `pull.rs`.

use super::*;

#[test]
fn a_bad_reference_is_fatal_and_quoted() {
    for image in ["", "UPPER", "a b", "a@sha256:12", "http://x/y"] {
        let err = parse(image).unwrap_err();
        assert!(err.is_fatal(), "{image}");
        assert!(err.to_string().contains(&format!("{image:?}")), "{err}");
    }
}

#[test]
fn long_reasons_are_cut_between_characters() {
    let cut = truncated("ä".repeat(1000));
    assert!(cut.len() < 510 && cut.ends_with('…'));
}
