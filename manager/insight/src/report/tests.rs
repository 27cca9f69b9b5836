//! Checks that the report, `why` and the metrics agree in each prepared situation.

mod combinations;
mod kills;
mod routes;
mod situations;
mod wording;
mod world;

use std::collections::BTreeMap;

use swarm_proto::level::LEVEL;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Autoscale, Dependency, DependencyCondition, Explanation, HopKind, Node, ObjectKind,
    ReplicatedMode, Report, Service, Severity,
};
use swarm_store::State;
use swarm_store::testing::{cluster, create, node, transaction, update};

use self::combinations::COMBINATIONS;
use self::situations::{HEALTHY, ONE_FAULT, Situation, TWO_FAULTS};
use self::world::{World, set_mode, task_spec};
use super::{Facts, logs_needed, report};
use crate::view::View;
use crate::{forecast, metrics, why};

fn report_of(world: &World) -> Report {
    report(&View::new(world.state(), world.now), &world.facts)
}

fn explain(world: &World, name: &str) -> Explanation {
    let (view, report) = (View::new(world.state(), world.now), report_of(world));
    let explained = match why::resolve(world.state(), ObjectKind::Unspecified, name) {
        Ok((kind, id)) => why::explain(&view, &report, kind, &id),
        Err(_) => why::explain_stack(&view, &report, name),
    };
    explained.unwrap().explanation
}

/// Prepares a situation, and describes each difference from what it expects.
fn differences(situation: &Situation) -> Vec<String> {
    let mut world = World::new();
    (situation.prepare)(&mut world);
    let (view, report) = (View::new(world.state(), world.now), report_of(&world));
    let mut wrong = Vec::new();
    let findings: Vec<String> = report
        .findings
        .iter()
        .map(|one| format!("{:?} {} {}", one.severity(), one.code, one.subject).to_lowercase())
        .collect();
    if findings != situation.findings {
        wrong.push(format!("status: {:?}", report.findings));
    }
    for finding in &report.findings {
        assert!(
            !finding.text.is_empty() && !finding.advice.is_empty(),
            "{finding:?}"
        );
        for object in &finding.affected {
            let explained = why::explain(&view, &report, object.kind(), &object.id).unwrap();
            assert!(
                explained.explanation.findings.contains(finding),
                "{object:?}"
            );
        }
    }
    for (name, code) in situation.verdicts {
        let explanation = explain(&world, name);
        if (explanation.code.as_str(), explanation.healthy) != (*code, code.is_empty()) {
            wrong.push(format!(
                "why {name}: [{}] {}",
                explanation.code, explanation.summary
            ));
        }
    }
    let mut expected: BTreeMap<[&str; 2], u64> = BTreeMap::new();
    for finding in situation.findings {
        let words: Vec<&str> = finding.split(' ').collect();
        *expected.entry([words[1], words[0]]).or_default() += 1;
    }
    let mut gauges = metrics::cluster(world.state(), world.now, &world.facts).findings;
    gauges.retain(|_, count| *count > 0);
    if gauges != expected {
        wrong.push(format!("metrics: {gauges:?}"));
    }
    wrong
        .iter()
        .map(|text| format!("{}: {text}", situation.name))
        .collect()
}

#[test]
fn status_why_and_the_metrics_give_the_expected_codes_in_thirty_situations() {
    let all = HEALTHY.iter().chain(&ONE_FAULT).chain(&TWO_FAULTS);
    let wrong: Vec<String> = all.flat_map(differences).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_model_is_right_in_combination_with_other_features() {
    let wrong: Vec<String> = COMBINATIONS.iter().flat_map(differences).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_healthy_cluster_gets_no_advice_that_destroys_data() {
    for situation in HEALTHY {
        let mut world = World::new();
        (situation.prepare)(&mut world);
        let report = report_of(&world);
        assert!(
            report
                .findings
                .iter()
                .all(|one| one.severity() == Severity::Note)
        );
        let weakness = forecast::survives_any_node(world.state(), world.now);
        let explained = ["shop", "db", "h4", "data"].map(|name| explain(&world, name));
        let output = format!("{report:?} {weakness:?} {explained:?}");
        for command in [" rm ", "forget", "prune", "--force"] {
            assert!(!output.contains(command), "{}: {output}", situation.name);
        }
    }
}

#[test]
fn a_crash_loop_is_never_healthy_between_its_attempts() {
    let mut world = World::new();
    for _ in 0..4 {
        world.exit("db", "non-zero-exit", 1);
        for _ in 0..45 {
            let findings = report_of(&world).findings;
            assert!(
                findings.iter().any(|one| one.severity() > Severity::Note),
                "{findings:?}"
            );
            world.wait(1);
        }
    }
    let details = report_of(&world).findings.remove(0).details;
    assert_eq!(details, ["db.1: 4 restarts in a row", "| oops"]);
    world.wait(60);
    assert_eq!(report_of(&world).findings, []);
}

#[test]
fn a_refusal_and_its_advice_end_once_the_next_task_runs() {
    let mut world = World::new();
    world.pulling.insert("api");
    world.deploy("api", &[], |_| ());
    world.reject("volume-unavailable");
    assert_eq!(report_of(&world).findings[0].code, "volume-unavailable");
    world.pulling.clear();
    world.wait(30);
    assert_eq!(report_of(&world).findings, []);
}

#[test]
fn rare_crashes_are_no_crash_loop_although_the_policy_counts_them_all() {
    let mut world = World::new();
    world.deploy("api", &[], |spec| {
        task_spec(spec).restart.get_or_insert_default().max_attempts = 10;
    });
    for (uptime, severity, detail) in [
        (3600, Severity::Warning, "| oops"),
        (3600, Severity::Warning, "| oops"),
        (3600, Severity::Warning, "| oops"),
        (0, Severity::Warning, "api.1: 2 restarts in a row"),
        (0, Severity::Error, "api.1: 3 restarts in a row"),
    ] {
        world.wait(uptime);
        world.exit("api", "non-zero-exit", 1);
        world.wait(30);
        let finding = report_of(&world).findings.remove(0);
        assert_eq!(
            (finding.severity(), &*finding.details[0]),
            (severity, detail)
        );
    }
}

#[test]
fn an_unencrypted_path_through_nat_gets_the_advice_to_encrypt() {
    for (seen, kind, expected) in [
        ("198.51.100.4", HopKind::Path, true),
        ("198.51.100.4", HopKind::Encryption, false),
        ("192.168.77.2", HopKind::Path, false),
    ] {
        let mut world = World::new();
        let mut home = Node::clone(world.state().node("h4").unwrap());
        home.status.get_or_insert_default().addr = seen.to_owned();
        let description = home.description.get_or_insert_default();
        description.data_path_addr = "192.168.77.2".to_owned();
        description.routes = vec!["192.168.77.0/24".to_owned()];
        world.write(update(home));
        world.block("h4", kind);
        let findings = report_of(&world).findings;
        let broken = findings.iter().find(|one| one.code == "path-broken");
        let advice = &broken.unwrap().advice;
        assert_eq!(advice.starts_with("h4 is behind NAT"), expected, "{advice}");
    }
}

#[test]
fn a_failed_job_shows_the_end_of_its_log() {
    let mut world = World::new();
    (ONE_FAULT[0].prepare)(&mut world);
    let finding = report_of(&world).findings.remove(0);
    assert_eq!(finding.text, "job run 1 has failed: exit code 1");
    assert_eq!(finding.details, ["| oops"]);
    let needed = logs_needed(&View::new(world.state(), world.now));
    assert_eq!(needed.iter().map(|task| task.run).collect::<Vec<_>>(), [1]);
}

#[test]
fn why_shows_the_range_target_and_load_of_an_autoscaled_service() {
    let mut world = World::new();
    let autoscale = Some(Autoscale {
        min: 2,
        max: 10,
        ..Autoscale::default()
    });
    let replicas = Some(2);
    let mode = Mode::Replicated(ReplicatedMode {
        replicas,
        autoscale,
    });
    world.deploy("api", &[], |spec| set_mode(spec, mode));
    let part = explain(&world, "api").parts.remove(1);
    assert_eq!(part.text, "2..10 replicas");
    assert_eq!(
        part.lines,
        [
            "target per task: 70 % of a CPU",
            "load per task: not measured yet"
        ]
    );
}

#[test]
fn a_node_of_the_first_release_is_reported_as_older() {
    let described = |id: &str, level: u32, version: &str| {
        let mut node = node(id, "192.168.2.1");
        let description = node.description.get_or_insert_default();
        description.feature_level = level;
        description.engine_version = version.to_owned();
        create(node)
    };
    let made = transaction([
        create(cluster("c")),
        described("current", LEVEL, "0.1.0"),
        described("first", 0, "0.1.0"),
        described("joining", 0, ""),
    ]);
    let state = State::default().apply(1, &made).unwrap().state;
    let found = report(&View::new(&state, crate::testing::NOW), &Facts::default()).findings;
    let older = found.iter().filter(|one| one.text.contains("too old"));
    let older: Vec<&str> = older.map(|one| one.subject.as_str()).collect();
    assert_eq!(older, ["node first"]);
}

#[test]
fn a_held_update_names_what_it_waits_for() {
    let mut world = World::new();
    world.deploy("migrate", &[], |_| {});
    world.deploy("api", &[], |_| {});
    let mut api = Service::clone(world.state().service_by_name("api").unwrap());
    let spec = api.spec.as_mut().unwrap();
    task_spec(spec).force_update += 1;
    spec.depends_on = vec![Dependency {
        service: "migrate".to_owned(),
        condition: DependencyCondition::Completed.into(),
    }];
    world.write(update(api));
    world.wait(1);
    let found = report_of(&world).findings;
    let expected = "update waits for service migrate to complete";
    assert!(
        found.iter().any(|one| one.text.contains(expected)),
        "{found:?}"
    );
}
