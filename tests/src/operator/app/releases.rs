//! The good and broken releases that `deployments` draws. No I/O.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use swarm_lab::REGISTRY;

use crate::operator::steps::{Draw, pick};

/// Longer than `web` needs to start, so that a release that does not wait is noticed.
const SLOW_MIGRATION: Duration = Duration::from_secs(7);

/// How a release behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Good,
    SlowStart,
    Crashing,
    NeverListening,
    MissingImage,
    ImpossiblePlacement,
    BrokenConfig,
    SlowMigration,
    FailingMigration,
}

impl Kind {
    const ALL: [Self; 9] = [
        Self::Good,
        Self::SlowStart,
        Self::Crashing,
        Self::NeverListening,
        Self::MissingImage,
        Self::ImpossiblePlacement,
        Self::BrokenConfig,
        Self::SlowMigration,
        Self::FailingMigration,
    ];

    /// Returns the least time until the release may serve, or `None` if it must never serve.
    pub(super) fn serves_after(self) -> Option<Duration> {
        match self {
            Self::Good | Self::SlowStart => Some(Duration::ZERO),
            Self::SlowMigration => Some(SLOW_MIGRATION),
            _ => None,
        }
    }

    /// Returns the flags of `swarm deploy` that depend on the kind.
    pub(super) fn flags(self) -> &'static [&'static str] {
        match self {
            // No task fails, so only the deadline ends these. All others must end without it.
            Self::NeverListening | Self::ImpossiblePlacement => &["--timeout=12s"],
            // Otherwise the CLI finds out before the cluster does.
            Self::MissingImage => &["--timeout=10m", "--resolve-image=never"],
            _ => &["--timeout=10m"],
        }
    }

    /// Returns the Compose file that is merged into the application's.
    pub(super) fn overrides(self) -> Value {
        let web = |keys: Value| json!({"services": {"web": keys}});
        let migrate = |keys: Value| json!({"services": {"migrate": keys}});
        let running = |script: &str| json!({"init": true, "entrypoint": ["sh", "-c", script]});
        match self {
            Self::Good => web(json!({})),
            // With the application's own 3 s, longer than the proxy holds a request.
            Self::SlowStart => web(running("busybox sleep 3; exec shop serve")),
            Self::Crashing => web(running("echo cannot load a module; exit 1")),
            Self::NeverListening => web(running("exec busybox sleep 9999")),
            Self::MissingImage => web(json!({"image": format!("{REGISTRY}/missing:1")})),
            Self::ImpossiblePlacement => {
                web(json!({"deploy": {"placement": {"constraints": ["node.labels.typo==x"]}}}))
            }
            Self::BrokenConfig => json!({"configs": {"settings": {"content": "not JSON"}}}),
            Self::SlowMigration => {
                let seconds = SLOW_MIGRATION.as_secs();
                migrate(running(&format!(
                    "busybox sleep {seconds}; exec shop migrate"
                )))
            }
            Self::FailingMigration => migrate(running("echo cannot alter a table; exit 1")),
        }
    }

    /// Returns a time within which a deployment is likely to be still in progress.
    fn busy_time(self) -> Duration {
        match self {
            Self::Crashing | Self::MissingImage | Self::BrokenConfig => Duration::from_secs(2),
            Self::FailingMigration => Duration::from_secs(6),
            _ => Duration::from_secs(11),
        }
    }
}

/// A process that gets SIGKILL during a deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victim {
    Leader,
    Cli,
}

/// A release, and the circumstances of its deployment.
#[derive(Clone, Debug)]
pub(super) struct Release {
    pub(super) kind: Kind,
    /// Whether it keeps the release number, so that it needs no migration.
    pub(super) is_config_only: bool,
    /// The process to kill, and how long after the deployment is recorded.
    pub(super) kill: Option<(Victim, Duration)>,
}

impl Draw for Release {
    fn choices(rng: &mut StdRng) -> Vec<(usize, Self)> {
        let draw = |kind: Kind| {
            let victim = pick(rng, &[Victim::Leader, Victim::Cli]);
            let delay = kind.busy_time() * rng.random_range(0..100_u32) / 100;
            let release = Self {
                kind,
                is_config_only: matches!(kind, Kind::Good | Kind::BrokenConfig)
                    && rng.random_bool(0.4),
                kill: rng.random_bool(0.4).then_some((victim, delay)),
            };
            (if kind == Kind::Good { 2 } else { 1 }, release)
        };
        Kind::ALL.into_iter().map(draw).collect()
    }

    fn kind(&self) -> &'static str {
        match self.kind {
            Kind::Good => "good",
            Kind::SlowStart => "slow-start",
            Kind::Crashing => "crashing",
            Kind::NeverListening => "never-listening",
            Kind::MissingImage => "missing-image",
            Kind::ImpossiblePlacement => "impossible-placement",
            Kind::BrokenConfig => "broken-config",
            Kind::SlowMigration => "slow-migration",
            Kind::FailingMigration => "failing-migration",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::steps::Steps;

    #[test]
    fn a_run_starts_with_every_kind_and_kills_both_victims() {
        let releases: Vec<_> = Steps::<Release>::new(1, &[]).unwrap().take(50).collect();
        for kind in Kind::ALL {
            assert!(releases[..9].iter().any(|release| release.kind == kind));
        }
        for victim in [Victim::Leader, Victim::Cli] {
            let mut kills = releases.iter().filter_map(|release| release.kill);
            assert!(kills.any(|(killed, _)| killed == victim));
        }
    }
}
