//! Tests of `control.rs`.

use tonic::Code;

use super::*;

#[test]
fn what_was_written_and_is_gone_already_is_not_said_to_be_unwritten() {
    // Somebody may have read it meanwhile: "not found" would say that this never was.
    let gone = written::<Service>(None, "service", "s1").unwrap_err();
    assert_eq!(gone.code(), Code::Unknown, "{gone}");
    let never = found::<Service>(None, "service", "s1").unwrap_err();
    assert_eq!(never.code(), Code::NotFound, "{never}");
}
