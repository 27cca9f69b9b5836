//! Explains a stack: one line for each of its services.

use std::collections::BTreeSet;

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::v1::{Finding, Service, Severity};
use swarm_store::State;

use super::{Explained, good, headline};
use crate::display::count;
use crate::report::affects;
use crate::service_health::service_health;
use crate::view::View;

/// The objects of a stack.
pub(super) struct Members<'a> {
    /// The services, ordered by name.
    services: Vec<&'a Service>,
    /// IDs of the networks that were created for the stack.
    networks: BTreeSet<&'a str>,
}

impl Members<'_> {
    pub(super) fn ids(&self) -> Vec<&str> {
        let services = self.services.iter().map(|service| service.id.as_str());
        services.chain(self.networks.iter().copied()).collect()
    }
}

/// Returns the name of the stack that a service belongs to.
pub(super) fn stack_of(service: &Service) -> Option<&str> {
    service.labels().get(STACK_LABEL).map(String::as_str)
}

/// Returns the objects of the stack `name`, or `None` if it has no service.
pub(super) fn members<'a>(state: &'a State, name: &str) -> Option<Members<'a>> {
    let services = state.services().map(|service| &**service);
    let mut services: Vec<_> = services.filter(|one| stack_of(one) == Some(name)).collect();
    services.sort_by_key(|service| service.name());
    let networks = state.networks().filter_map(|network| {
        (network.labels().get(STACK_LABEL)? == name).then_some(network.id.as_str())
    });
    let networks = networks.collect();
    (!services.is_empty()).then_some(Members { services, networks })
}

/// Explains a stack.
pub(super) fn explain(
    view: &View<'_>,
    name: &str,
    members: &Members<'_>,
    findings: &[&Finding],
    cause: Option<&Finding>,
) -> Explained {
    let mut explained = Explained::default();
    let explanation = &mut explained.explanation;
    for service in &members.services {
        let health = service_health(view, service);
        let is_job = service.is_job();
        let mut part = match health.wanted {
            0 if is_job => good(service.name(), "job, no run in progress"),
            _ => good(service.name(), health.counts()),
        };
        for finding in findings.iter().filter(|one| affects(one, &service.id)) {
            part.healthy &= finding.severity() == Severity::Note;
            part.text = format!("{}, {}", part.text, finding.code);
        }
        explanation.parts.push(part);
    }
    explanation.summary = match cause {
        Some(cause) => headline(&format!("stack {name}"), "", cause),
        None => format!(
            "stack {name} is healthy: {}",
            count(members.services.len(), "service")
        ),
    };
    name.clone_into(&mut explanation.name);
    explained
}
