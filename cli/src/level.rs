//! Refuses the requests that the cluster's managers would drop or misread.

use swarm_proto::level::{Gate, PREVIOUS, PREVIOUS_RELEASE, UpgradeNeeded, jump_advice};
use swarm_proto::v1::{InfoResponse, ServiceSpec};

use crate::failure::Result;

/// The feature level of a cluster that this release can change.
#[derive(Clone, Copy, Debug)]
pub struct ClusterLevel(Option<u32>);

impl ClusterLevel {
    /// Fails if the managers are older than the previous release. A node that is no manager passes
    /// all checks, because it has its own error for a request to the managers.
    pub fn checked(info: &InfoResponse) -> Result<Self> {
        match info.feature_level {
            0 => Ok(Self(None)),
            PREVIOUS.. => Ok(Self(Some(info.feature_level))),
            _ => Err(format!(
                "a manager is older than {PREVIOUS_RELEASE}, which is too old for this command: {}",
                jump_advice()
            )
            .into()),
        }
    }

    /// Returns whether a manager may lack the behaviour.
    pub fn lacks(self, gate: Gate) -> bool {
        self.0.is_some_and(|level| !gate.is_open(level))
    }

    /// Fails if a manager may misread the service's settings.
    pub fn check_service(self, spec: &ServiceSpec) -> std::result::Result<(), String> {
        if !self.lacks(Gate::NoNetwork) {
            return Ok(());
        }
        let mut task = spec.task.clone().unwrap_or_default();
        task.settle_network_mode();
        if task.has_no_network() {
            return Err(format!(
                "service {} cannot have the network mode none, because {}",
                spec.name(),
                UpgradeNeeded::Cluster
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::level::LEVEL;

    use super::*;

    fn checked(feature_level: u32) -> Result<ClusterLevel> {
        ClusterLevel::checked(&InfoResponse {
            feature_level,
            ..InfoResponse::default()
        })
    }

    #[test]
    fn only_managers_before_the_previous_release_are_refused() {
        let refusal = checked(PREVIOUS - 1).unwrap_err().reason();
        assert!(refusal.ends_with(&jump_advice()), "{refusal}");
        for level in [0, PREVIOUS, LEVEL, LEVEL + 1] {
            assert!(checked(level).is_ok(), "{level}");
        }
    }

    #[test]
    fn a_service_without_a_network_waits_for_the_upgrade() {
        let check = |level, network| {
            let mut spec = ServiceSpec::default();
            spec.task.get_or_insert_default().networks =
                vec![swarm_flag_values::network(network).unwrap()];
            checked(level).unwrap().check_service(&spec)
        };
        let refusal = check(PREVIOUS, "none").unwrap_err();
        assert!(refusal.contains("finish the upgrade"), "{refusal}");
        assert_eq!(check(PREVIOUS, "host"), Ok(()));
        assert_eq!(check(LEVEL, "none"), Ok(()));
        assert_eq!(check(0, "none"), Ok(()));
    }
}
