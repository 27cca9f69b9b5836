//! Sums of what containers use, and what a service's spec says about load and silence.

use std::time::Duration;

use crate::v1::service_mode::Mode;
use crate::v1::{
    Autoscale, ReplicatedMode, ServiceSpec, ServiceUsage, SilenceAction, SilencePolicy, TaskSpec,
    Usage,
};

impl Usage {
    /// Processors, memory, requests.
    #[must_use]
    pub fn parts(self) -> [u64; 3] {
        [self.nano_cpus, self.memory_bytes, self.requests]
    }
}

impl ServiceUsage {
    /// Counts further containers. Nodes report these numbers, so they may be any.
    pub fn include(&mut self, other: &Self) {
        self.containers = self.containers.saturating_add(other.containers);
        let (sum, more) = (
            self.sum.get_or_insert_default(),
            other.sum.unwrap_or_default(),
        );
        sum.nano_cpus = sum.nano_cpus.saturating_add(more.nano_cpus);
        sum.memory_bytes = sum.memory_bytes.saturating_add(more.memory_bytes);
        sum.requests = sum.requests.saturating_add(more.requests);
    }

    /// What one of the containers uses.
    #[must_use]
    pub fn mean(&self) -> Usage {
        let parts = self.sum.unwrap_or_default().parts();
        let [nano_cpus, memory_bytes, requests] =
            parts.map(|sum| sum / u64::from(self.containers.max(1)));
        Usage {
            nano_cpus,
            memory_bytes,
            requests,
        }
    }
}

impl ServiceSpec {
    /// `None` for global services and jobs.
    #[must_use]
    pub fn replicated(&self) -> Option<ReplicatedMode> {
        match self.mode.and_then(|mode| mode.mode) {
            Some(Mode::Replicated(mode)) => Some(mode),
            Some(_) => None,
            None => Some(ReplicatedMode::default()),
        }
    }

    /// How the number of its replicas follows its load, if it does.
    #[must_use]
    pub fn autoscale(&self) -> Option<Autoscale> {
        self.replicated()?.autoscale
    }

    /// Makes it a service with so many replicas, or the nearest number in the range of `autoscale`.
    pub fn replicate(&mut self, replicas: u64, autoscale: Option<Autoscale>) {
        let replicas =
            Some(autoscale.map_or(replicas, |range| replicas.min(range.max).max(range.min)));
        self.mode.get_or_insert_default().mode = Some(Mode::Replicated(ReplicatedMode {
            replicas,
            autoscale,
        }));
    }
}

impl SilencePolicy {
    /// For how long nothing is done.
    #[must_use]
    pub fn delay(&self) -> Duration {
        self.after
            .and_then(|after| after.try_into().ok())
            .unwrap_or_default()
    }
}

impl TaskSpec {
    /// After so long without a manager its node stops it.
    #[must_use]
    pub fn stops_after(&self) -> Option<Duration> {
        self.silence
            .filter(|policy| policy.action() == SilenceAction::Stop)
            .map(|policy| policy.delay())
    }
}
