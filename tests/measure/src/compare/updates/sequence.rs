//! Generates a service and its updates from a seed. No I/O.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// Number of changes in a sequence, without the repairs.
const CHANGES: usize = 5;

/// The flags of updates that cannot succeed, and of their repairs.
const MISTAKES: [(&str, &str); 3] = [
    (
        "--constraint-add node.labels.typo==x",
        "--constraint-rm node.labels.typo==x",
    ),
    ("--reserve-memory 1000G", "--reserve-memory 8M"),
    ("--user missing", "--user root"),
];

/// The tasks that run when a step has finished.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    pub(super) replicas: usize,
    /// The value of `$VERSION`.
    pub(super) version: u32,
}

impl Target {
    /// Returns a step that replaces every task, wherever each cluster has placed it.
    fn replace(&mut self, flags: &str) -> Step {
        self.version += 1;
        self.step(format!("{flags} --env-add VERSION={}", self.version))
    }

    fn step(self, flags: String) -> Step {
        let target = Some(self);
        Step { flags, target }
    }
}

/// One command.
#[derive(Debug)]
pub(super) struct Step {
    /// The flags of `service create` in the first step, and of `service update` in the others.
    pub(super) flags: String,
    /// `None` if the update cannot succeed.
    pub(super) target: Option<Target>,
}

/// Returns the steps for a cluster of one manager and two workers.
pub(super) fn generate(seed: u64) -> Vec<Step> {
    let mut rng = StdRng::seed_from_u64(seed);
    let order = if seed % 2 == 1 {
        "stop-first"
    } else {
        "start-first"
    };
    let parallelism: u8 = rng.random_range(1..=2);
    let policies = ["update", "rollback"].map(|kind| {
        format!("--{kind}-order {order} --{kind}-parallelism {parallelism} --{kind}-monitor 1s")
    });
    let replicas = rng.random_range(2..=6);
    let mut target = Target {
        replicas,
        version: 0,
    };
    let create = format!(
        "--replicas {replicas} --env VERSION=0 {}",
        policies.join(" ")
    );
    let mut steps = vec![target.step(create)];
    let mut is_constrained = false;
    for _ in 0..CHANGES {
        match rng.random_range(0..7) {
            0 | 1 => steps.push(target.replace("--force")),
            2 => {
                target.replicas = rng.random_range(2..=6);
                steps.push(target.step(format!("--replicas {}", target.replicas)));
            }
            3 | 4 => {
                let verb = if is_constrained { "rm" } else { "add" };
                is_constrained = !is_constrained;
                steps.push(target.replace(&format!("--constraint-{verb} node.role==worker")));
            }
            _ => {
                let (mistake, repair) = MISTAKES[rng.random_range(0..MISTAKES.len())];
                steps.push(Step {
                    flags: mistake.to_owned(),
                    target: None,
                });
                steps.push(if rng.random_bool(0.5) {
                    target.replace(repair)
                } else {
                    target.step("--rollback".to_owned())
                });
            }
        }
    }
    steps
}
