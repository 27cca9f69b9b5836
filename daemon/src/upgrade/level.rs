//! The feature level of this build, and the levels that a node may change between.

use swarm_proto::level::{MARKER, PREVIOUS, PREVIOUS_RELEASE, jump_advice};

/// `swarm upgrade` searches the binary for these bytes, so they must be one literal.
static MARKED_LEVEL: &str = "swarmd feature level 16\n";

/// Returns the output of `swarmd --feature-level`: the number and a line feed.
#[must_use]
pub fn line() -> &'static str {
    // The compiler would otherwise keep only the part that is printed.
    &std::hint::black_box(MARKED_LEVEL)[MARKER.len()..]
}

/// Why a node must not run a build. Each variant has the build's feature level.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TooOld {
    #[error(
        "the swarmd build has feature level {0}, which cannot run beside this release: use {PREVIOUS_RELEASE} or later"
    )]
    ForRelease(u32),
    #[error(
        "the swarmd build has feature level {build}, but the cluster's level has been raised to {cluster}, so a manager cannot go back to it: to return to that release, restore a backup from before the upgrade"
    )]
    ForCluster { build: u32, cluster: u32 },
}

impl From<TooOld> for tonic::Status {
    fn from(error: TooOld) -> Self {
        Self::failed_precondition(error.to_string())
    }
}

/// Checks that a node may get a build of this level. `cluster` is the cluster's level on a manager.
pub(super) fn check_build(build: u32, cluster: Option<u32>) -> Result<(), TooOld> {
    if build < PREVIOUS {
        return Err(TooOld::ForRelease(build));
    }
    match cluster {
        Some(cluster) if build < cluster => Err(TooOld::ForCluster { build, cluster }),
        _ => Ok(()),
    }
}

/// Returns why a trial must fail if it skips a release of the managers. `former` is the level of the
/// build that the node ran before, and `managers` is the level that its session reports.
pub(super) fn jump_problem(former: u32, is_manager: bool, managers: Option<u32>) -> Option<String> {
    let is_jump = (is_manager && former < PREVIOUS) || managers.is_some_and(|it| it < PREVIOUS);
    is_jump.then(|| {
        format!(
            "the cluster has a manager older than {PREVIOUS_RELEASE}, which cannot run beside this release: {}",
            jump_advice()
        )
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::level::LEVEL;

    use super::*;

    #[test]
    fn the_marked_level_is_that_of_this_release() {
        assert_eq!(MARKED_LEVEL, format!("{MARKER}{LEVEL}\n"));
        assert_eq!(line(), format!("{LEVEL}\n"));
    }

    #[test]
    fn a_manager_goes_back_only_until_the_level_is_raised() {
        assert_eq!(check_build(PREVIOUS, Some(PREVIOUS)), Ok(()));
        assert_eq!(check_build(LEVEL + 1, Some(LEVEL)), Ok(()));
        let refusal = TooOld::ForCluster {
            build: PREVIOUS,
            cluster: LEVEL,
        };
        assert_eq!(check_build(PREVIOUS, Some(LEVEL)), Err(refusal));
    }

    #[test]
    fn a_worker_gets_no_build_before_the_previous_release() {
        let old = PREVIOUS - 1;
        assert_eq!(check_build(PREVIOUS, None), Ok(()));
        assert_eq!(check_build(old, None), Err(TooOld::ForRelease(old)));
    }

    #[test]
    fn only_a_worker_of_current_managers_may_skip_a_release() {
        let old = PREVIOUS - 1;
        assert_eq!(jump_problem(old, false, Some(PREVIOUS)), None);
        assert_eq!(jump_problem(PREVIOUS, true, Some(PREVIOUS)), None);
        assert_eq!(jump_problem(PREVIOUS, true, None), None);
        assert!(jump_problem(old, true, Some(PREVIOUS)).is_some());
        assert!(jump_problem(PREVIOUS, false, Some(old)).is_some());
    }
}
