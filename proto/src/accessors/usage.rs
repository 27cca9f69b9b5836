//! Resource usage totals, and accessors for a service's autoscaling and `--on-silence` settings.

use std::time::Duration;

use crate::v1::service_mode::Mode;
use crate::v1::{
    Autoscale, ReplicatedMode, ServiceSpec, ServiceUsage, SilenceAction, SilencePolicy, TaskSpec,
    Usage,
};

impl Usage {
    /// Returns CPU, memory and request rate.
    #[must_use]
    pub fn parts(self) -> [u64; 3] {
        [self.nano_cpus, self.memory_bytes, self.requests]
    }
}

impl ServiceUsage {
    /// Adds the usage of further containers. Saturates, because nodes may report any values.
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

    /// Returns the mean usage per container.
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
    /// Returns the replicated mode settings; `None` for global services and jobs.
    #[must_use]
    pub fn replicated(&self) -> Option<ReplicatedMode> {
        match self.mode.and_then(|mode| mode.mode) {
            Some(Mode::Replicated(mode)) => Some(mode),
            Some(_) => None,
            None => Some(ReplicatedMode::default()),
        }
    }

    /// Returns the autoscaling settings, if any.
    #[must_use]
    pub fn autoscale(&self) -> Option<Autoscale> {
        self.replicated()?.autoscale
    }

    /// Sets replicated mode with this many replicas, clamped to the range of `autoscale`.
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
    /// Returns the delay before the `--on-silence` action is taken.
    #[must_use]
    pub fn delay(&self) -> Duration {
        self.after
            .and_then(|after| after.try_into().ok())
            .unwrap_or_default()
    }
}

impl TaskSpec {
    /// Returns how long a node may be cut off from the managers before it stops the task itself;
    /// `None` = it never does.
    #[must_use]
    pub fn stops_after(&self) -> Option<Duration> {
        self.silence
            .filter(|policy| policy.action() == SilenceAction::Stop)
            .map(|policy| policy.delay())
    }
}
