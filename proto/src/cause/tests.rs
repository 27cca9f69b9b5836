use super::*;
use crate::metadata::with_cause;
use crate::v1::{Reason, StoreAction, TaskStatusUpdate, Transaction, store_action};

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
fn the_messages_of_older_releases_are_typed() {
    assert_causes(
        r#"
        RegistryDenied | cannot pull r:5/a:1: r:5 refuses access: log in, or use --with-registry-auth
        RegistryDenied | cannot pull r/a:1: registry r refuses access: the helper failed
        PushedImageUnavailable | cannot pull a@sha256:0: no reachable node has the image: push it
        ImageNotFound | No such image: a:1
        VolumePluginMissing | create data: error looking up volume plugin nas: plugin "nas" not found
        CommandNotFound | create container: exec: "x": executable file not found in $PATH
        CommandNotExecutable | create container: exec: "/etc": is a directory
        PathNotFound | error gathering device information "/dev/x": no such file or directory
        PortInUse | no suitable node (constraint a==b not met on 1 node; host port 80 in use on 1 node)
        Resources | no suitable node (1 node is drained; insufficient CPU on 1 node)
        NodesInactive | no suitable node (1 node is down; 2 nodes are paused)
        NodesDown | no suitable node (2 nodes are down)
        NoLeader | The swarm does not have a leader. It's possible that too few managers are online.
        AmbiguousAddress | could not choose an IP address to advertise since this system has multiple
        UnknownEndpoint | page not found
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
        Constraint | no suitable node (constraint node.labels.a==x; host port 1 not met on 1 node)
        Constraint | no suitable node (constraint node.labels.a==its volumes are on h1 not met on 1 node)
        Other | no suitable node (insufficient gpu-memory on 1 node; insufficient downlink on 1 node)
        Other | No such container: The swarm does not have a leader
        Other | network No such image: a not found
        "#,
    );
}

#[test]
fn older_messages_yield_their_subject_and_summary() {
    let held = "its volumes are on h1: no suitable node (1 node is down)";
    for (message, cause, subject, summary) in [
        (
            &*format!("{held}; start h1 again"),
            Cause::VolumesOnNode,
            "h1",
            held,
        ),
        (
            "its volumes are on different nodes (a on h1, b on h2): run",
            Cause::VolumesSplit,
            "a on h1, b on h2",
            "",
        ),
        (
            "volume a is missing on h1: restore volume a",
            Cause::Other,
            "",
            "volume a is missing on h1",
        ),
        (
            "no suitable node (constraint a==b not met on 1 node)",
            Cause::Constraint,
            "a==b",
            "",
        ),
        (
            "refused (tried again after 2s)",
            Cause::RetryDelayed,
            "",
            "refused",
        ),
    ] {
        assert_eq!(
            task(message, None).diagnosis(),
            Diagnosis::new(cause, subject, summary)
        );
    }
    let paused = "update paused due to failure or early termination of task t1, and cannot";
    assert_eq!(legacy::failed_task(paused), Some("t1"));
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
    assert_eq!(
        of_response(Some("CAUSE_OF_A_LATER_RELEASE"), message),
        Cause::Other
    );
}

#[test]
fn causes_are_not_proposed_while_a_manager_would_drop_them() {
    let report = |diagnosis| {
        let update = TaskStatusUpdate {
            task_id: "t".to_owned(),
            status: task("x", diagnosis).status,
        };
        let action = Some(store_action::Action::TaskStatus(update));
        Transaction {
            actions: vec![StoreAction { action }],
            ..Transaction::default()
        }
    };
    let typed = report(Some(Cause::RegistryDenied.into()));
    for (level, expected) in [(13, typed.clone()), (12, report(None))] {
        let mut proposed = typed.clone();
        crate::level::omit_unsupported_details(&mut proposed, || level);
        assert_eq!(proposed, expected);
    }
}

#[test]
fn only_a_denial_of_the_method_itself_means_an_old_peer() {
    let denied = |text| is_unknown_method(&tonic::Status::permission_denied(text));
    assert!(denied("worker a is not allowed to call /swarm.v1.A/B"));
    assert!(denied(
        "/swarm.v1.A/B is not a method that worker a may call"
    ));
    assert!(!denied("/swarm.v1.A/B is refused: the node was removed"));
    assert!(!denied("the task does not mount the requested volume"));
    assert!(is_unknown_method(&tonic::Status::unimplemented("")));
}
