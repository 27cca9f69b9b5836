use std::sync::Arc;

use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Author, Autoscale, ContainerSpec, EventsRequest, FileReference, FileSpec, JoinTokens, Mount,
    NetworkPolicy, NodeAvailability, PortConfig, RegistryAuth, ReplicatedJob, RunState, Secret,
    ServiceMode, ServiceSpec, SilenceAction, SilencePolicy, TaskState,
};
use swarm_store::testing::{cluster, field_changes, network, node, service, task};

use super::*;
use crate::journal::filter::EventFilter;

/// Builds the event for an update of `$old` by `$change`.
macro_rules! updated {
    ($Kind:ident, $old:expr, $change:expr) => {{
        let (old, new) = versions($old, $change);
        Event::$Kind { old, new }
    }};
}

fn versions<T: Clone>(old: T, change: impl FnOnce(&mut T)) -> (Option<Arc<T>>, Option<Arc<T>>) {
    let mut new = old.clone();
    change(&mut new);
    (Some(Arc::new(old)), Some(Arc::new(new)))
}

/// Returns the lines that `request` shows for `events`.
fn shown_for(request: &EventsRequest, author: Option<Author>, events: Vec<Event>) -> Vec<String> {
    let change = Change {
        index: 1,
        events: events.into(),
        state: Arc::default(),
        at: None,
        author: author.map(Arc::new),
        access: None,
    };
    let filter = EventFilter::new(request);
    let events = entries(&change, Duration::ZERO).filter_map(|entry| filter.select(entry));
    let lines = events.map(|event| format!("{}: {}", event.action, event.detail));
    lines.collect()
}

fn lines(events: impl Into<Vec<Event>>) -> Vec<String> {
    shown_for(&EventsRequest::default(), None, events.into())
}

fn web(change: impl FnOnce(&mut ServiceSpec)) -> Event {
    updated!(Service, service("s", "web", &[]), |new| change(
        new.spec.get_or_insert_default()
    ))
}

fn container(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    spec.task
        .get_or_insert_default()
        .container
        .get_or_insert_default()
}

#[test]
fn a_service_update_has_the_old_and_new_values() {
    let event = web(|spec| {
        container(spec).mounts.push(Mount {
            source: "/etc".to_owned(),
            target: "/host".to_owned(),
            read_only: true,
            ..Mount::default()
        });
        let task = spec.task.get_or_insert_default();
        task.host.get_or_insert_default().privileged = true;
        let limits = task
            .resources
            .get_or_insert_default()
            .limits
            .get_or_insert_default();
        limits.memory_bytes = 512 << 20;
        task.silence = Some(SilencePolicy {
            action: SilenceAction::Stop.into(),
            after: Duration::from_secs(10).try_into().ok(),
        });
        let range = Autoscale {
            min: 2,
            max: 10,
            ..Autoscale::default()
        };
        spec.replicate(2, Some(range));
        spec.endpoint
            .get_or_insert_default()
            .ports
            .push(PortConfig {
                target_port: 80,
                published_port: 8080,
                ..PortConfig::default()
            });
    });
    let expected = "update: mount type=bind,source=/etc,target=/host,readonly added, \
        privileged off → on, memory limit none → 512MiB, on-silence replace → stop:10s, \
        replicas 1 → 2, autoscaling off → 2..10, port 8080:80/tcp (ingress) added, replaces tasks";
    assert_eq!(lines([event]), [expected]);
}

#[test]
fn an_event_names_every_field_in_its_own_words() {
    let mut seen = std::collections::BTreeMap::new();
    for case in field_changes() {
        let mut old = service("s", "web", &[]);
        old.spec = Some(case.old.clone());
        let line =
            lines([updated!(Service, old, |new| new.spec = Some(case.new.clone()))]).concat();
        match case.field.as_str() {
            "task.force_update" => assert_eq!(line, "update: forced restart"),
            _ => {
                case.assert_named(&line);
                let is_marked = case.difference().replaces_tasks && !case.new.is_job();
                assert_eq!(line.ends_with(", replaces tasks"), is_marked, "{line}");
            }
        }
        if !case.field.contains("pull_auth") {
            assert_eq!(
                seen.insert(line, case.field.clone()),
                None,
                "{}",
                case.field
            );
        }
    }
    assert!(seen.len() > 150, "{seen:#?}");
}

#[test]
fn a_restart_names_a_secret_only_if_its_data_changed() {
    let mut old = service("s", "web", &[]);
    container(old.spec.get_or_insert_default())
        .secrets
        .push(FileReference {
            id: "k".to_owned(),
            name: "tls".to_owned(),
            ..FileReference::default()
        });
    let forced = updated!(Service, old, |new| {
        let spec = new.spec.get_or_insert_default();
        spec.task.get_or_insert_default().force_update += 1;
    });
    assert_eq!(lines([forced.clone()]), ["update: forced restart"]);
    let secret = Secret {
        id: "k".to_owned(),
        spec: Some(FileSpec::default()),
        ..Secret::default()
    };
    let renewed = updated!(Secret, secret, |new| {
        new.spec.get_or_insert_default().data = "hunter2".into();
    });
    assert_eq!(
        lines([renewed, forced]),
        [
            "update: data changed",
            "update: restart for the new data of secret tls"
        ]
    );
}

#[test]
fn credentials_and_tokens_are_never_shown() {
    let secret = || "hunter2".to_owned();
    let service = web(|spec| {
        container(spec).pull_auth = Some(RegistryAuth {
            password: secret(),
            ..RegistryAuth::default()
        });
        container(spec).mounts.push(Mount {
            volume_options: [("o".to_owned(), format!("user=ann%{}", secret()))].into(),
            ..Mount::default()
        });
        let log = spec
            .task
            .get_or_insert_default()
            .log_driver
            .get_or_insert_default();
        log.options.insert("otlp-headers".to_owned(), secret());
        spec.docker_extra = secret();
    });
    let cluster = updated!(Cluster, cluster("c"), |new| {
        new.spec.get_or_insert_default().autolock = true;
        new.unlock_key = secret();
        new.backup_schedule.get_or_insert_default().key = secret().into();
        new.root_ca.get_or_insert_default().join_tokens = Some(JoinTokens {
            worker: secret(),
            manager: String::new(),
        });
    });
    let lines = lines([service, cluster]);
    assert!(!lines.concat().contains("hunter2"), "{lines:?}");
    assert!(
        lines[0].contains("registry credentials changed"),
        "{lines:?}"
    );
    assert_eq!(
        lines[1],
        "update: autolock off → on, backup key changed, new worker join token"
    );
}

#[test]
fn a_node_update_names_only_what_changed() {
    let mut drained = node("h1", "10.0.0.1");
    drained.description.get_or_insert_default().platform = Some(Default::default());
    let spec = drained.spec.get_or_insert_default();
    spec.set_availability(NodeAvailability::Drain);
    spec.rolling_drain = true;
    let activated = updated!(Node, drained.clone(), |new| {
        let spec = new.spec.insert(Default::default());
        spec.annotations.get_or_insert_default();
    });
    let routine = updated!(Node, drained, |new| {
        let description = new.description.get_or_insert_default();
        description.tunnel_key = "new".into();
        description.routes.push("10.1.0.0/24".to_owned());
    });
    assert_eq!(
        lines([activated, routine]),
        ["update: availability drain (rolling) → active"]
    );
}

#[test]
fn a_new_description_is_an_event_except_after_joining() {
    let upgrade = |platform| {
        let mut old = node("h1", "10.0.0.1");
        old.description.get_or_insert_default().platform = platform;
        lines([updated!(Node, old, |new| {
            "2.0".clone_into(&mut new.description.get_or_insert_default().engine_version);
        })])
    };
    assert_eq!(upgrade(None), [""; 0]);
    assert_eq!(
        upgrade(Some(Default::default())),
        ["update: swarmd version none → 2.0"]
    );
}

#[test]
fn a_policy_update_names_the_rules() {
    let policy = |rule: &str| {
        Some(NetworkPolicy {
            allow: vec![rule.to_owned()],
        })
    };
    let mut old = network("n", "back", "");
    old.spec.get_or_insert_default().policy = policy("web->db");
    let event = updated!(Network, old, |new| {
        new.spec.get_or_insert_default().policy = policy("web->db:5432");
    });
    assert_eq!(
        lines([event]),
        ["update: rule web->db:5432 added, rule web->db removed"]
    );
}

#[test]
fn an_update_without_effect_is_shown_only_if_a_user_made_it() {
    let (request, events) = (EventsRequest::default(), vec![web(|_| {})]);
    assert_eq!(lines(events.clone()), [""; 0]);
    let audited = shown_for(&request, Some(Author::default()), events);
    assert_eq!(audited, ["update: no settings changed"]);
}

#[test]
fn the_ingress_address_of_a_node_is_no_change_by_a_user() {
    let event = updated!(Node, swarm_proto::v1::Node::default(), |new| {
        new.ingress.get_or_insert_default();
    });
    let audited = shown_for(
        &EventsRequest::default(),
        Some(Author::default()),
        vec![event],
    );
    assert_eq!(audited, [""; 0]);
}

/// Returns the events of one scheduled run, from its start to the removal of its task.
fn scheduled_run(task_end: TaskState, run_end: RunState) -> Vec<Event> {
    let mut job = service("s", "nightly", &[]);
    job.spec.get_or_insert_default().mode = Some(ServiceMode {
        mode: Some(Mode::ReplicatedJob(ReplicatedJob::default())),
    });
    let (old, new) = versions(job, |new| new.begin_run(None, Some(Default::default())));
    let begun = Service::clone(new.as_ref().unwrap());
    let mut current = Arc::new(Task {
        run: 1,
        ..task("t", "s", &[])
    });
    let created = Event::Task {
        old: None,
        new: Some(current.clone()),
    };
    let mut events = vec![Event::Service { old, new }, created];
    for state in [
        TaskState::Assigned,
        TaskState::Starting,
        TaskState::Running,
        task_end,
    ] {
        let (old, new) = versions(Task::clone(&current), |new| {
            new.status.get_or_insert_default().set_state(state);
        });
        current = new.clone().unwrap();
        events.push(Event::Task { old, new });
    }
    events.push(updated!(Service, begun, |new| new.runs[0].set_state(run_end)));
    events.push(Event::Task {
        old: Some(current),
        new: None,
    });
    events
}

#[test]
fn a_scheduled_run_is_one_line_unless_it_fails_or_its_steps_are_requested() {
    let events = scheduled_run(TaskState::Complete, RunState::Complete);
    assert_eq!(
        lines(events.clone()),
        ["complete: the container exited with code 0"]
    );
    let of_tasks = EventsRequest {
        kinds: vec![ObjectKind::Task.into()],
        ..EventsRequest::default()
    };
    assert_eq!(shown_for(&of_tasks, None, events).len(), 6);
    let failed = lines(scheduled_run(TaskState::Failed, RunState::Failed));
    assert_eq!(failed, ["failed: failed", "update: run 1 failed"]);
}

#[test]
fn a_step_with_an_error_is_shown() {
    let waiting = updated!(Task, task("t", "s", &[]), |new| {
        let status = new.status.get_or_insert_default();
        status.set_state(TaskState::Pending);
        status.err = "no suitable node".to_owned();
    });
    assert_eq!(lines([waiting]), ["pending: no suitable node"]);
}

#[test]
fn a_huge_update_has_a_short_description() {
    let event = web(|spec| container(spec).env = (0..5000).map(|n| format!("V{n}=1")).collect());
    assert!(lines([event])[0].ends_with("env V49 added and 4950 more, replaces tasks"));
}
