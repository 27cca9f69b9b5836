use super::*;
use crate::defaults::{NO_SUITABLE_NODE, STACK_LABEL};
use crate::rollout::Listed;
use crate::v1::{AssessedService, Dependency, Listening, Service, Task, TaskState, UpdateState};

fn at(seconds: u64) -> Option<prost_types::Timestamp> {
    Some(timestamp(Duration::from_secs(seconds)))
}

/// Returns a stack in which each service depends on the later ones.
fn chain(names: &[&str]) -> Listed {
    let service = |(index, name): (usize, &&str)| {
        let mut service = Service {
            id: (*name).to_owned(),
            ..Service::default()
        };
        let spec = service.spec.get_or_insert_default();
        spec.task.get_or_insert_default();
        spec.depends_on
            .extend(names[index + 1..].iter().map(|it| Dependency {
                service: (*it).to_owned(),
                ..Dependency::default()
            }));
        let annotations = spec.annotations.get_or_insert_default();
        annotations.name = (*name).to_owned();
        annotations
            .labels
            .insert(STACK_LABEL.to_owned(), "s".to_owned());
        service
    };
    Listed {
        services: names.iter().enumerate().map(service).collect(),
        tasks: Vec::new(),
    }
}

impl Listed {
    fn task(&mut self, service: &str, began: u64, state: TaskState) -> &mut Task {
        let mut task = Task {
            id: format!("{service}@{began}"),
            service_id: service.to_owned(),
            slot: 1,
            spec: Some(Default::default()),
            running_since: at(began).filter(|_| state >= TaskState::Running),
            ..Task::default()
        };
        task.meta.get_or_insert_default().created_at = at(began);
        task.set_desired_state(if state > TaskState::Running {
            TaskState::Shutdown
        } else {
            TaskState::Running
        });
        let status = task.status.get_or_insert_default();
        status.set_state(state);
        status.healthy = state == TaskState::Running;
        self.tasks.push(task);
        self.tasks.last_mut().unwrap()
    }

    /// Replaces the service's tasks with its third failure, and the attempt that waits after it.
    fn crash(&mut self, service: &str, began: u64) {
        self.tasks.retain(|it| it.service_id != service);
        self.task(service, began, TaskState::Failed)
            .status
            .as_mut()
            .unwrap()
            .err = format!("{service} crashed");
        self.task(service, began + 1, TaskState::Ready).restarts = 3;
    }

    fn listen(&mut self, listening: Listening, since: u64) {
        self.tasks.retain(|it| it.service_id != "db");
        let task = self.task("db", 100, TaskState::Running);
        task.status.as_mut().unwrap().set_listening(listening);
        task.listening_since = at(since).filter(|_| listening == Listening::Accepts);
    }

    fn ask(&self, since: u64, now: u64) -> AssessServicesResponse {
        let services = self.services.iter().map(|it| AssessedService {
            r#ref: it.id.clone(),
            ..AssessedService::default()
        });
        let request = AssessServicesRequest {
            services: services.collect(),
            since: at(since),
            any_version: true,
        };
        judge(&request, self, Duration::from_secs(now), |_| true)
    }
}

#[test]
fn a_task_runs_once_it_has_outlasted_the_monitor_period() {
    let mut stack = chain(&["db"]);
    stack.task("db", 100, TaskState::Starting);
    assert_eq!(stack.ask(0, 9999).verdict(), RunVerdict::Undecided);
    stack.listen(Listening::Unknown, 0);
    let early = stack.ask(0, 102);
    assert_eq!(
        (
            early.verdict(),
            early.recheck_after.unwrap().seconds,
            early.services[0].ready_slots
        ),
        (RunVerdict::Undecided, 3, 1)
    );
    assert_eq!(stack.ask(0, 105).verdict(), RunVerdict::Runs);
}

#[test]
fn only_an_attempt_that_began_after_its_dependency_listened_fails_a_stack() {
    let mut stack = chain(&["worker", "api", "db"]);
    stack.crash("worker", 115);
    stack.crash("api", 115);
    for listening in [Listening::NotYet, Listening::Accepts] {
        stack.listen(listening, 125);
        assert_eq!(stack.ask(0, 130).verdict(), RunVerdict::Undecided);
    }
    stack.crash("worker", 128);
    assert_eq!(stack.ask(0, 130).verdict(), RunVerdict::Undecided);
    // A database may recover with its port open.
    stack.crash("api", 133);
    assert_eq!(stack.ask(0, 135).verdict(), RunVerdict::Undecided);
    stack.crash("api", 135);
    assert_eq!(stack.ask(0, 140).failure, "api: 0/1 api crashed");
    stack.crash("api", 115);
    stack.listen(Listening::Unknown, 0);
    assert_eq!(stack.ask(0, 300).verdict(), RunVerdict::Fails);
    // This attempt may have begun just before the database was ready.
    stack.crash("api", 101);
    assert_eq!(stack.ask(0, 300).verdict(), RunVerdict::Undecided);
}

#[test]
fn a_crashing_dependency_is_named_before_it_has_used_its_attempts() {
    let mut stack = chain(&["worker", "db"]);
    stack.crash("worker", 115);
    stack.crash("db", 100);
    stack.tasks.last_mut().unwrap().restarts = 1;
    assert_eq!(
        stack.ask(0, 120).failure,
        "worker: 0/1 worker crashed; it needs db, which fails: db crashed"
    );
}

#[test]
fn a_dependency_without_a_node_is_named() {
    let mut stack = chain(&["worker", "db"]);
    stack.crash("worker", 115);
    let status = stack.task("db", 100, TaskState::Pending).status.as_mut();
    let reason = status.unwrap().reason.get_or_insert_default();
    (reason.code, reason.message) = (NO_SUITABLE_NODE.to_owned(), "no node".to_owned());
    assert_eq!(
        stack.ask(0, 120).failure,
        "worker: 0/1 worker crashed; it needs db, which cannot start: no node"
    );
}

#[test]
fn what_went_wrong_before_a_wait_does_not_end_it() {
    let mut stack = chain(&["db"]);
    stack.crash("db", 100);
    assert_eq!(stack.ask(0, 200).services[0].failed_task_ids, ["db@100"]);
    assert_eq!(stack.ask(190, 200).verdict(), RunVerdict::Undecided);
    stack.tasks.clear();
    let status = stack
        .task("db", 100, TaskState::Pending)
        .status
        .as_mut()
        .unwrap();
    status.reason.get_or_insert_default().code = NO_SUITABLE_NODE.to_owned();
    assert_eq!(stack.ask(190, 200).verdict(), RunVerdict::Undecided);
    assert_eq!(stack.ask(190, 220).verdict(), RunVerdict::Fails);
}

#[test]
fn a_move_is_judged_by_the_successors_in_its_slots() {
    let mut stack = chain(&["db"]);
    stack.task("db", 100, TaskState::Running);
    stack.task("db", 101, TaskState::Pending).slot = 2;
    for (replaced, expected) in [("", RunVerdict::Runs), ("db@100", RunVerdict::Undecided)] {
        let wanted = AssessedService {
            r#ref: "db".to_owned(),
            slots: vec![1, 7],
            replaced_task_ids: vec![replaced.to_owned()],
        };
        let request = AssessServicesRequest {
            services: vec![wanted],
            since: None,
            any_version: true,
        };
        assert_eq!(
            judge(&request, &stack, Duration::from_secs(200), |_| true).verdict(),
            expected
        );
    }
}

#[test]
fn a_change_gives_a_task_without_a_node_new_time_but_no_more() {
    for state in [UpdateState::Completed, UpdateState::Updating] {
        let mut stack = chain(&["db"]);
        let status = stack
            .task("db", 100, TaskState::Pending)
            .status
            .as_mut()
            .unwrap();
        status.reason.get_or_insert_default().code = NO_SUITABLE_NODE.to_owned();
        stack.services[0].meta.get_or_insert_default().updated_at = at(200);
        stack.services[0]
            .update_status
            .get_or_insert_default()
            .set_state(state);
        let services = vec![AssessedService {
            r#ref: "db".to_owned(),
            ..AssessedService::default()
        }];
        let request = AssessServicesRequest {
            services,
            since: at(0),
            any_version: false,
        };
        let verdict = |now| judge(&request, &stack, Duration::from_secs(now), |_| true).verdict();
        assert_eq!(
            [201, 230].map(verdict),
            [RunVerdict::Undecided, RunVerdict::Fails]
        );
    }
}

#[test]
fn a_starting_neighbour_with_a_health_check_excuses_a_crash() {
    let mut stack = chain(&["web", "db"]);
    for spec in stack.services.iter_mut().flat_map(|it| &mut it.spec) {
        spec.depends_on.clear();
        spec.task
            .as_mut()
            .unwrap()
            .networks
            .push(Default::default());
    }
    stack.crash("web", 115);
    stack.task("db", 100, TaskState::Starting);
    let is_excused =
        |it: &Listed| crate::rollout::excuse(it, &it.services[0], &it.tasks[0]).is_some();
    assert!(!is_excused(&stack));
    let db = stack.services[1]
        .spec
        .as_mut()
        .unwrap()
        .task
        .as_mut()
        .unwrap();
    db.container
        .get_or_insert_default()
        .healthcheck
        .get_or_insert_default()
        .test = vec!["CMD".into()];
    assert!(is_excused(&stack));
}

#[test]
fn a_broken_database_is_not_blamed_on_a_client_that_has_a_health_check() {
    for host in ["db", "tasks.db"] {
        let mut stack = chain(&["web", "db"]);
        for spec in stack.services.iter_mut().flat_map(|it| &mut it.spec) {
            spec.depends_on.clear();
            let task = spec.task.as_mut().unwrap();
            task.networks.push(Default::default());
        }
        let web = stack.services[0].spec.as_mut().unwrap().task.as_mut();
        let web = web.unwrap().container.get_or_insert_default();
        web.env.push(format!("DB_HOST={host}"));
        web.healthcheck.get_or_insert_default().test = vec!["CMD".into()];
        stack.crash("web", 115);
        stack.crash("db", 115);
        assert_eq!(stack.ask(0, 120).failure, "db: 0/1 db crashed");
    }
}
