use super::*;
use crate::metadata::with_cause;
use crate::v1::Reason;

fn task(err: &str, diagnosis: Option<Diagnosis>) -> Task {
    let status = TaskStatus {
        err: err.to_owned(),
        reason: Some(Reason {
            diagnosis,
            ..Reason::default()
        }),
        ..TaskStatus::default()
    };
    Task {
        status: Some(status),
        ..Task::default()
    }
}

/// Checks lines of the form "cause | message".
#[track_caller]
fn assert_causes(table: &str) {
    for line in table.trim().lines() {
        let (expected, message) = line.trim().split_once(" | ").unwrap();
        let cause = task(message, None).diagnosis().cause();
        assert_eq!(format!("{cause:?}"), expected, "{message}");
    }
}

#[test]
fn a_start_error_without_a_cause_is_typed_by_its_message() {
    assert_causes(
        r#"
        CommandNotFound | create container: exec: "x": executable file not found in $PATH
        CommandNotExecutable | create container: exec: "/etc": is a directory
        PathNotFound | error gathering device information "/dev/x": no such file or directory
        "#,
    );
}

#[test]
fn a_users_text_does_not_pass_for_a_cause() {
    assert_causes(
        r#"
        Other | cannot pull 127.0.0.1:5401/denied/authority:20260403: connection refused
        Other | cannot pull a:1: connection refused; mirror m: registry m refuses access: log in
        CommandNotFound | create container: exec: "a: permission denied": executable file not found in $PATH
        CommandNotExecutable | create container: exec: "/executable file not found": permission denied
        Other | bind source path does not exist: /error looking up volume plugin x/is a directory
        Other | create data: VolumeDriver.Create: error looking up volume plugin x
        Other | no suitable node (insufficient gpu-memory on 1 node; insufficient downlink on 1 node)
        Other | No such container: The swarm does not have a leader
        Other | network No such image: a not found
        "#,
    );
}

#[test]
fn a_typed_cause_does_not_depend_on_the_message() {
    let message = "No such image: a";
    for cause in [Cause::Other, Cause::NoLeader] {
        assert_eq!(task(message, Some(cause.into())).diagnosis().cause(), cause);
        assert_eq!(
            of_status(&with_cause(tonic::Status::unknown(message), cause)),
            cause
        );
    }
    assert_eq!(of_response(Some("CAUSE_OF_A_LATER_RELEASE")), Cause::Other);
}

#[test]
fn only_a_denial_of_the_method_itself_means_an_old_peer() {
    let denied = || tonic::Status::permission_denied("not allowed");
    assert!(is_unknown_method(&with_cause(
        denied(),
        Cause::UnknownEndpoint
    )));
    assert!(!is_unknown_method(&denied()));
    assert!(is_unknown_method(&tonic::Status::unimplemented("")));
}
