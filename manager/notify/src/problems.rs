//! Selects the findings and the failed deployments that are worth a notification. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_insight::report::{Code, Hosts, certificate_host};
use swarm_proto::rollout::Objects;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    DeploymentOutcome, Finding, Notice, ObjectKind, Rollout, Service, Severity, StackRevision,
};
use swarm_store::State;

/// Maximum numbers of bytes in the texts of a notice.
pub(crate) const TEXT_MAX: usize = 500;
const ADVICE_MAX: usize = 300;
const SUBJECT_MAX: usize = 120;
/// Maximum number of objects in a notice.
pub(crate) const OBJECTS_MAX: usize = 16;

const DEPLOYMENT_FAILED: &str = "deployment-failed";
/// How long a failed deployment is a problem, unless a later one succeeds.
const FAILURE_LASTS: Duration = Duration::from_secs(24 * 3600);
/// How long it is one in any case, so that a round sees it, even after a change of the leader.
const FAILURE_LASTS_MIN: Duration = Duration::from_secs(30);

/// What is wrong with the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Problems {
    /// One for each identity. Only the fields that describe a finding are set, and the start of a
    /// deployment.
    pub all: Vec<Notice>,
    /// IDs of the nodes that have not responded, so that the problems of their hosts are unknown.
    pub silent_nodes: BTreeSet<String>,
}

impl Problems {
    /// Omits the webhook's own failure, of which it could be told only when that is over.
    pub fn for_webhook(&self, name: &str) -> Self {
        let (mut problems, subject) = (self.clone(), format!("webhook {name}"));
        problems.all.retain(|problem| problem.subject != subject);
        problems
    }
}

pub(crate) fn select(
    state: &State,
    findings: &[Finding],
    hosts: &Hosts,
    now: Duration,
) -> Problems {
    let mut all = Vec::new();
    for finding in findings {
        match rolled_back(state, finding) {
            Some((service, at)) if is_part_of_stack(state, service, at) => {}
            Some((service, at)) => {
                let began = service.history.last().and_then(|it| it.since.as_ref());
                let began = began.map_or(at, since_epoch);
                all.push(failed_deployment(of_finding(finding), at.as_secs(), began));
            }
            None if finding.severity() > Severity::Note => all.push(with_effects(state, finding)),
            None => {}
        }
    }
    all.extend(failed_stacks(state, now));
    let mut seen = BTreeSet::new();
    all.retain(|problem| seen.insert(problem.identity.clone()));
    let nodes = state.nodes().map(|node| &node.id);
    let silent = nodes.filter(|id| !matches!(hosts.get(*id), Some(Ok(_))));
    Problems {
        all,
        silent_nodes: silent.cloned().collect(),
    }
}

/// Omits the finding's details, which quote the logs of containers.
pub(crate) fn of_finding(finding: &Finding) -> Notice {
    let is_outage = Code::of(finding).is_some_and(Code::is_outage);
    let subject = bounded(&finding.subject, SUBJECT_MAX);
    let affected = finding.affected.iter().enumerate();
    let objects = affected.filter(|(at, it)| *at == 0 || it.kind() == ObjectKind::Service);
    Notice {
        identity: match certificate_host(finding) {
            Some(host) => format!("{} host {host}", finding.code),
            None if is_outage => subject.clone(),
            // Each manager runs the same schedule.
            None if finding.code == Code::BackupFailed.as_str() => finding.code.clone(),
            None => format!("{} {subject}", finding.code),
        },
        code: finding.code.clone(),
        subject,
        text: bounded(without_output(&finding.text), TEXT_MAX),
        advice: bounded(&finding.advice, ADVICE_MAX),
        is_error: finding.severity() == Severity::Error,
        objects: objects
            .take(OBJECTS_MAX)
            .map(|(_, it)| it.id.clone())
            .collect(),
        is_outage,
        ..Notice::default()
    }
}

/// Like [`of_finding`]. For a node that is down, it adds the services and sites that this affects.
fn with_effects(state: &dyn Objects, finding: &Finding) -> Notice {
    let describe = |service: &Service| {
        let routes = service.spec.iter().flat_map(|it| it.routes());
        let hosts = BTreeSet::from_iter(routes.map(|it| it.host.as_str()));
        if hosts.is_empty() {
            service.name().to_owned()
        } else {
            format!("{} ({})", service.name(), Vec::from_iter(hosts).join(", "))
        }
    };
    let services = finding
        .affected
        .iter()
        .filter_map(|it| state.find_service(&it.id));
    let names = Vec::from_iter(services.map(describe)).join(", ");
    let mut notice = of_finding(finding);
    if !names.is_empty() && Code::of(finding) == Some(Code::NodeDown) {
        notice.text = bounded(&format!("{}; it affects {names}", notice.text), TEXT_MAX);
    }
    notice
}

/// Cuts off the output of a health check, with which the error of an unhealthy task ends.
fn without_output(text: &str) -> &str {
    let end = text.find("unhealthy container: the health check ");
    let end = end.map(|start| start + "unhealthy container:".len());
    let end = end.and_then(|start| Some(start + text[start..].find(':')?));
    &text[..end.unwrap_or(text.len())]
}

/// Returns `text` as one line without control characters, of at most `max` bytes.
pub(crate) fn bounded(text: &str, max: usize) -> String {
    let mut text = swarm_text::escape(text).into_owned();
    if text.len() > max {
        text.truncate(text.floor_char_boundary(max - '…'.len_utf8()));
        text.push('…');
    }
    text
}

fn failed_deployment(problem: Notice, occurrence: u64, began: Duration) -> Notice {
    Notice {
        identity: format!("{DEPLOYMENT_FAILED} {}", problem.subject),
        code: DEPLOYMENT_FAILED.to_owned(),
        is_error: true,
        occurrence: occurrence.max(1),
        since_millis: began.as_millis() as u64,
        ..problem
    }
}

/// Returns the service and the start of its rollback, if the finding reports an automatic one.
fn rolled_back<'a>(state: &'a State, finding: &Finding) -> Option<(&'a Service, Duration)> {
    if finding.code != Code::RolledBack.as_str() {
        return None;
    }
    let service: &Service = state.service(&finding.affected.first()?.id)?;
    let status = service.update_status.as_ref()?;
    let began = since_epoch(status.started_at.as_ref()?);
    (!status.rollback_cause.is_empty()).then_some((service, began))
}

/// Whether the rollback that began `at` belongs to a deployment of a stack, which reports it.
fn is_part_of_stack(state: &State, service: &Service, at: Duration) -> bool {
    heads(state).any(|(head, rollout)| {
        let ended = rollout.ended_at.as_ref().map(since_epoch);
        let is_recent = ended.is_some_and(|ended| at <= ended + FAILURE_LASTS_MIN);
        (rollout.outcome().is_open() || (has_failed(rollout) && is_recent))
            && changed_services(state, head).contains(&service.id)
    })
}

/// Returns the parts of the deployments' records that have their outcome.
fn heads(state: &State) -> impl Iterator<Item = (&StackRevision, &Rollout)> {
    state
        .stack_revisions()
        .filter_map(|head| Some((&**head, head.rollout.as_ref()?)))
}

fn has_failed(rollout: &Rollout) -> bool {
    matches!(
        rollout.outcome(),
        DeploymentOutcome::Failed | DeploymentOutcome::RolledBack
    )
}

fn changed_services(state: &State, head: &StackRevision) -> Vec<String> {
    let parts = state.stack_revisions();
    parts
        .filter(|part| part.stack == head.stack && part.number == head.number)
        .flat_map(|part| &part.changes)
        .filter(|change| change.kind == ObjectKind::Service.word())
        .filter_map(|change| Some(state.service_by_name(&change.name)?.id.clone()))
        .collect()
}

/// Returns the last failed deployment of each stack, until a later one succeeds.
fn failed_stacks(state: &State, now: Duration) -> Vec<Notice> {
    let mut all: Vec<_> = heads(state).collect();
    all.sort_by_key(|(head, _)| head.number);
    let age =
        |rollout: &Rollout| now.saturating_sub(rollout.ended_at.as_ref().map_or(now, since_epoch));
    let mut failed: BTreeMap<&str, (&StackRevision, &Rollout)> = BTreeMap::new();
    for (head, rollout) in all {
        let stack = head.stack.as_str();
        if has_failed(rollout) && age(rollout) < FAILURE_LASTS {
            failed.insert(stack, (head, rollout));
        } else if rollout.outcome() == DeploymentOutcome::Succeeded
            && failed
                .get(stack)
                .is_some_and(|(_, it)| age(it) >= FAILURE_LASTS_MIN)
        {
            failed.remove(stack);
        }
    }
    let problem = |(stack, (head, rollout)): (&str, (&StackRevision, &Rollout))| {
        let what = match rollout.outcome() {
            DeploymentOutcome::RolledBack => "failed and was rolled back",
            _ => "failed",
        };
        let mut problem = of_finding(&Finding {
            subject: format!("stack {stack}"),
            text: format!("deployment {} {what}: {}", head.number, rollout.message),
            advice: format!("see `swarm stack history {stack}`, fix the cause, and deploy again"),
            ..Finding::default()
        });
        problem.objects = changed_services(state, head);
        problem.objects.truncate(OBJECTS_MAX);
        let began = head.meta.and_then(|it| it.created_at).unwrap_or_default();
        failed_deployment(problem, head.number, since_epoch(&began))
    };
    failed.into_iter().map(problem).collect()
}

#[cfg(test)]
mod tests {
    use swarm_proto::time::timestamp;
    use swarm_store::testing::{create, transaction};

    use super::*;

    #[test]
    fn notes_and_the_output_of_containers_are_left_out() {
        let finding = |severity: Severity, subject: &str| Finding {
            severity: severity.into(),
            code: "unhealthy".into(),
            subject: subject.into(),
            text: "\x1b unhealthy container: the health check exited with code 1: hunter2".into(),
            advice: "é".repeat(999),
            details: vec!["| hunter2".into()],
            ..Finding::default()
        };
        let findings = [finding(Severity::Error, "a"), finding(Severity::Note, "b")];
        let all = select(&State::default(), &findings, &Hosts::new(), Duration::ZERO).all;
        assert_eq!(all.len(), 1);
        assert!(all[0].text.ends_with("code 1") && !all[0].text.contains('\x1b'));
        assert!(all[0].advice.len() <= ADVICE_MAX);
        assert!(!format!("{all:?}").contains("hunter2"));
    }

    #[test]
    fn a_backup_that_fails_on_every_manager_is_one_problem() {
        let findings = ["node a", "node b"].map(|subject| Finding {
            severity: Severity::Warning.into(),
            code: Code::BackupFailed.as_str().into(),
            subject: subject.into(),
            ..Finding::default()
        });
        let all = select(&State::default(), &findings, &Hosts::new(), Duration::ZERO).all;
        assert_eq!(all.len(), 1);
    }

    #[test]
    fn a_failed_deployment_is_a_problem_until_a_later_one_succeeds() {
        use DeploymentOutcome::{Failed, RolledBack, Running, Succeeded, Superseded};
        let failed = |outcomes: &[DeploymentOutcome], now: u64| -> Vec<u64> {
            let heads = (1..).zip(outcomes).map(|(number, outcome)| {
                create(StackRevision {
                    id: format!("r{number}"),
                    stack: "shop".into(),
                    number,
                    rollout: Some(Rollout {
                        outcome: (*outcome).into(),
                        ended_at: Some(timestamp(Duration::from_secs(number))),
                        ..Rollout::default()
                    }),
                    ..StackRevision::default()
                })
            });
            let state = State::default()
                .apply(1, &transaction(heads))
                .unwrap()
                .state;
            let all = failed_stacks(&state, Duration::from_secs(now));
            all.iter().map(|it| it.occurrence).collect()
        };
        assert!(failed(&[Succeeded, Superseded, Running], 99).is_empty());
        assert_eq!(failed(&[Failed, RolledBack, Running], 99), [2]);
        assert_eq!(failed(&[Failed, Succeeded], 5), [1]);
        assert!(failed(&[Failed, Succeeded], 99).is_empty());
        assert!(failed(&[Failed], 99_999).is_empty());
    }

    #[test]
    fn a_node_that_is_down_names_its_services_and_their_sites() {
        use swarm_proto::v1::{AffectedObject, Annotations, Route, ServiceSpec};
        let route = Route {
            host: "a.example".into(),
            ..Route::default()
        };
        let spec = Some(ServiceSpec {
            annotations: Some(Annotations {
                name: "web".into(),
                ..Annotations::default()
            }),
            routes: Some(vec![route].into()),
            ..ServiceSpec::default()
        });
        let service = Service {
            id: "1".into(),
            spec,
            ..Service::default()
        };
        let state = swarm_proto::rollout::Listed {
            services: vec![service],
            tasks: Vec::new(),
        };
        let finding = Finding {
            code: Code::NodeDown.as_str().to_owned(),
            text: "is down".into(),
            affected: vec![AffectedObject {
                id: "1".into(),
                ..AffectedObject::default()
            }],
            ..Finding::default()
        };
        assert_eq!(
            with_effects(&state, &finding).text,
            "is down; it affects web (a.example)"
        );
    }

    #[test]
    fn a_certificate_is_one_problem_for_each_host_name() {
        let identity = |service: &str, host: &str| {
            let finding = Finding {
                code: Code::RouteCertificate.as_str().to_owned(),
                subject: format!("service {service}"),
                details: vec![format!("host name: {host}")],
                ..Finding::default()
            };
            of_finding(&finding).identity
        };
        assert_ne!(identity("web", "a.example"), identity("web", "b.example"));
        assert_eq!(identity("web", "a.example"), identity("api", "a.example"));
    }
}
