//! The reference application of `deploy/production` as a workload, judged by what its users see.
//!
//! `clients` write through the route, `world` checks the application after each step, and `verdict`
//! has the rules. To add an operation, write a function in `changes`, `outages` or `disks` that
//! performs it, repairs its faults and returns the disruption that it may cause. Then list it in
//! [`OPERATIONS`]. The other steps are the good and broken `releases`.

mod changes;
mod clients;
mod containers;
mod deployments;
mod disasters;
mod disks;
mod notifications;
mod outages;
mod regions;
mod releases;
mod rollbacks;
mod verdict;
mod world;

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use swarm_lab::LabConfig;

use self::containers::Service;
use self::releases::Release;
use self::verdict::Allowed;
use self::world::World;
use super::site::HOSTS;
use super::steps::{Draw, Selection, Steps, Tally};

type Operation = fn(&mut World, &mut StdRng) -> Result<Allowed>;

/// The kinds of step, with their weights.
const OPERATIONS: &[(&str, usize, Operation)] = &[
    ("deploy", 3, changes::deploy),
    ("rollback", 3, changes::rollback),
    ("broken-update", 3, changes::broken_update),
    ("advised-rollback", 4, rollbacks::as_advised),
    ("lose-registry", 2, rollbacks::without_registry),
    ("scale", 3, changes::scale),
    ("drain", 3, changes::drain),
    ("switch-encryption", 2, changes::switch_encryption),
    ("rotate-keys", 2, changes::rotate_keys),
    ("update-etcd", 1, changes::update_etcd),
    ("start-first", 3, changes::start_first),
    ("recreate", 2, changes::recreate),
    ("rename", 2, changes::rename),
    ("hand-over", 2, changes::hand_over),
    ("redeploy", 2, changes::redeploy),
    ("restore-cluster", 1, changes::restore_cluster),
    ("restart-swarmd", 10, outages::restart_swarmd),
    ("outage", 24, outages::of_node),
    ("manager-outage", 8, outages::of_managers),
    ("long-outage", 2, outages::long),
    ("autolock", 2, outages::autolock),
    ("crash", 6, outages::crash),
    ("crash-without-manager", 5, outages::crash_without_manager),
    ("power-cut", 5, outages::power_cut),
    ("reboot", 5, outages::reboot),
    ("reboot-during-job", 1, outages::reboot_during_job),
    ("move", 4, disks::move_volume),
    ("move-to-full-disk", 2, disks::move_to_full_disk),
    ("push-to-full-disks", 1, disks::push_to_full_disks),
    ("full-disk", 2, disks::full_disk),
    ("failed-writeback", 2, disks::failed_writeback),
    ("late-mount", 2, disks::late_mount),
    ("clone", 2, disks::clone),
    ("backup", 2, disks::backup),
    ("restore-volume", 1, disks::restore_volume),
    ("lose-cluster", 1, disasters::lose_cluster),
    ("upgrade", 2, outages::upgrade),
];

#[derive(Clone)]
enum Step {
    /// With its kind, and the seed from which it draws its parameters.
    Operation(&'static str, Operation, u64),
    Release(Release),
}

impl Draw for Step {
    fn choices(rng: &mut StdRng) -> Vec<(usize, Self)> {
        let step =
            |&(kind, weight, operation)| (weight, Self::Operation(kind, operation, rng.random()));
        let mut all = Vec::from_iter(OPERATIONS.iter().map(step));
        all.extend(
            Release::choices(rng)
                .into_iter()
                .map(|(weight, it)| (weight, Self::Release(it))),
        );
        all
    }

    fn kind(&self) -> &'static str {
        match self {
            Self::Operation(kind, ..) => kind,
            Self::Release(release) => release.kind(),
        }
    }
}

impl fmt::Debug for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Operation(kind, ..) => f.write_str(kind),
            Self::Release(release) => release.fmt(f),
        }
    }
}

/// Returns the kinds of step that deploy a good or broken release.
#[must_use]
pub fn release_kinds() -> Vec<String> {
    let all = Release::choices(&mut StdRng::seed_from_u64(0));
    all.iter().map(|it| it.1.kind().to_owned()).collect()
}

/// The result of a run without a violation.
#[derive(Debug)]
pub struct Summary {
    /// The steps that were performed.
    pub steps: Tally,
    /// Number of acknowledged writes that the last check found.
    pub writes: usize,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { steps, writes } = self;
        write!(f, "{steps}, {writes} acknowledged writes, none lost")
    }
}

/// Deploys the application on four hosts, of which `managers` are managers, and runs `count` steps.
/// The first steps are one of each kind. Hosts that are a `round_trip` apart have public addresses.
///
/// # Errors
/// Fails at the first violation; `docs/internals/fault-runs.md` lists the rules.
pub fn run(
    selection: &Selection,
    count: usize,
    managers: usize,
    round_trip: Duration,
) -> Result<Summary> {
    ensure!(matches!(managers, 1 | 3), "--managers must be 1 or 3");
    let steps = Steps::<Step>::new(selection.seed, &selection.only)?;
    let mut world = World::start(&LabConfig {
        public: !round_trip.is_zero(),
        ..LabConfig::new(HOSTS.len(), managers)?.apart(round_trip)
    })?;
    operate(&mut world, steps, count).with_context(|| world.diagnosis())
}

/// Runs the application across regions and homes for at least `duration`, and returns a summary.
///
/// # Errors
/// Fails at the first violation; `docs/internals/fault-runs.md` lists the rules.
pub fn run_regions(duration: Duration) -> Result<String> {
    let mut world = regions::start()?;
    let rounds = regions::operate(&mut world, duration, &mut StdRng::seed_from_u64(1))
        .with_context(|| world.diagnosis())?;
    let writes = world.finish().context("the final restart")?;
    Ok(format!(
        "{rounds} rounds, {writes} acknowledged writes, none lost"
    ))
}

fn operate(world: &mut World, steps: Steps<Step>, count: usize) -> Result<Summary> {
    notifications::subscribe(world)?;
    world.install().context("the first deployment")?;
    let mut follows_release = false;
    let steps = steps.run(count, |step| match step {
        Step::Release(release) => {
            follows_release = true;
            deployments::perform(world, release)
        }
        Step::Operation(_, operation, seed) => {
            // A release leaves its overrides, or the finding about its failure.
            if std::mem::take(&mut follows_release) {
                world.version.release += 1;
                world.deploy()?;
                world.check(&Allowed::replacing(&[Service::Web]))?;
            }
            let allowed = operation(world, &mut StdRng::seed_from_u64(*seed))?;
            world.check(&allowed)
        }
    })?;
    let writes = world.finish().context("the final restart")?;
    Ok(Summary { steps, writes })
}
