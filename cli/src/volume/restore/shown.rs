//! Checks that the plan of a restore is still the one that a prompt has shown.

use std::collections::BTreeSet;

use swarm_proto::confirmation;
use swarm_proto::v1::{DataCopy, PlanRestoreRequest, RestoreStep};

use super::operation::Restorer;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::volume::locations::Locations;

/// What a user decides on: the steps, and the state of the volumes that they give up.
#[derive(PartialEq)]
pub struct Shown {
    steps: Vec<RestoreStep>,
    /// The volumes' fingerprints.
    given_up: BTreeSet<String>,
}

impl Shown {
    pub async fn of(daemon: &Daemon, steps: &[RestoreStep]) -> Result<Self> {
        let ids: BTreeSet<&String> = steps
            .iter()
            .flat_map(|step| &step.data)
            .flat_map(|wanted| wanted.passed_over.iter().chain([&wanted.instead_of]))
            .collect();
        let known = Locations::fetch(daemon, "").await?;
        let given_up = known
            .volumes
            .iter()
            .filter(|it| ids.contains(&it.id))
            .map(|it| confirmation::of_volume(it, known.nodes.get(&it.node_id)));
        Ok(Self {
            steps: steps.iter().map(decision).collect(),
            given_up: given_up.collect(),
        })
    }

    /// Plans `request` again, and fails if the result differs.
    pub async fn check(&self, restorer: &Restorer<'_>, request: PlanRestoreRequest) -> Result {
        let steps = restorer.plan(request).await?;
        if Self::of(restorer.daemon(), &steps).await? == *self {
            Ok(())
        } else {
            Err(confirmation::outdated_message("a volume or its node").into())
        }
    }
}

/// Returns a step without its ages and sizes, which change by themselves.
fn decision(step: &RestoreStep) -> RestoreStep {
    let mut step = step.clone();
    step.message.clear();
    step.warnings.clear();
    if let Some(wanted) = &mut step.data {
        wanted.passed_over.sort();
        wanted.source = wanted.source.take().map(|source| DataCopy {
            id: source.id,
            volume_id: source.volume_id,
            node_id: source.node_id,
            name: source.name,
            ..DataCopy::default()
        });
    }
    step
}
