//! Tests of `control.rs`.

use swarm_proto::v1::Service;
use tonic::Code;

use super::*;

#[test]
fn an_object_removed_right_after_its_write_is_not_reported_as_not_found() {
    // Another client may have read the object, and "not found" would imply that it never existed.
    let gone = written::<Service>(None, "service", "s1").unwrap_err();
    assert_eq!(gone.code(), Code::Unknown, "{gone}");
    let never = found::<Service>(None, "service", "s1").unwrap_err();
    assert_eq!(never.code(), Code::NotFound, "{never}");
}
