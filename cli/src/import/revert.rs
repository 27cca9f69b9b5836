//! `swarm import --revert`: returns imported services to Docker.

use std::collections::BTreeSet;

use super::docker::Docker;
use super::report::{WRITES_ARE_LOST, section};
use super::selection::Group;
use super::snapshot::Snapshot;
use super::source::Phase;
use super::{handover, mounts};
use crate::failure::Result;

/// The services to remove here, and those to start in Docker.
pub struct Revert {
    here: BTreeSet<String>,
    in_docker: BTreeSet<String>,
    warnings: BTreeSet<String>,
}

impl Revert {
    pub fn plan(snapshot: &Snapshot, groups: &[Group]) -> Self {
        let sources = || groups.iter().flat_map(|group| group.sources(snapshot));
        let stopped = || sources().filter(|source| source.is_changed);
        let in_docker: BTreeSet<String> = stopped().map(|it| it.name().to_owned()).collect();
        // Jobs are imported without a change in Docker.
        let jobs =
            sources().filter(|it| it.is_job() && it.phase == Phase::Finished && snapshot.has(it));
        let mut here: BTreeSet<String> = jobs.map(|it| it.name().to_owned()).collect();
        here.extend(in_docker.iter().cloned());
        // A stack may have got further services here, which use its ports and volumes.
        let stacks: BTreeSet<&str> = (stopped().filter_map(|source| source.stack()))
            .filter(|stack| groups.iter().any(|group| group.stacks.contains(*stack)))
            .collect();
        let further = stacks.iter().flat_map(|it| snapshot.here.services_of(it));
        here.extend(further.map(|service| service.name().to_owned()));
        let uses: Vec<_> = stopped()
            .flat_map(|it| mounts::uses(snapshot, it))
            .collect();
        let mut warnings = BTreeSet::new();
        let imported = (snapshot.services.iter()).filter(|it| it.is_changed && snapshot.has(it));
        for staying in imported.filter(|it| !here.contains(it.name())) {
            let mut shared = mounts::uses(snapshot, staying);
            shared.retain(|theirs| uses.iter().any(|it| it.conflicts_with(theirs)));
            warnings.extend(shared.iter().map(|volume| {
                let (service, name) = (staying.name(), &volume.name);
                format!("service {service} stays here and also uses volume {name}; revert it too to keep them on the same data")
            }));
        }
        Self {
            here,
            in_docker,
            warnings,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.here.is_empty()
    }

    pub fn lines(&self) -> Vec<String> {
        let mut lines = section("Remove here, and keep their volumes", &self.here);
        lines.extend(section(
            "Start in Docker, on the data they had there",
            &self.in_docker,
        ));
        lines.extend(section("Warnings", &self.warnings));
        lines.push(WRITES_ARE_LOST.to_owned());
        lines
    }

    pub async fn execute(&self, docker: Docker<'_>) -> Result {
        handover::stop_here(docker.daemon, &self.here).await?;
        handover::start_in_docker(docker, &self.in_docker).await
    }
}
