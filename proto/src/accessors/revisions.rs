//! Queries on the current and earlier specs of a service.

use crate::defaults::UPDATE_PARALLELISM;
use crate::v1::{Service, ServiceRevision, ServiceSpec, UpdateConfig, UpdateOrder};

impl UpdateConfig {
    /// Returns the given config, or else the default.
    #[must_use]
    pub fn or_default(given: Option<Self>) -> Self {
        given.unwrap_or(Self {
            parallelism: UPDATE_PARALLELISM,
            ..Self::default()
        })
    }
}

impl ServiceSpec {
    /// Returns the order of a rollback to this spec. Unless it has its own, it is that of updates,
    /// so that a service which updates without a gap also rolls back without one.
    #[must_use]
    pub fn rollback_order(&self) -> UpdateOrder {
        let own = self.rollback.filter(|config| !config.order_is_default);
        own.or(self.update).unwrap_or_default().order()
    }
}

impl Service {
    /// Returns the config under which tasks get the current spec: that of updates or, if a rollback
    /// has restored the spec, that of rollbacks.
    #[must_use]
    pub fn rollout_config(&self) -> UpdateConfig {
        match &self.spec {
            Some(spec) if self.rolled_back => UpdateConfig {
                order: spec.rollback_order().into(),
                ..UpdateConfig::or_default(spec.rollback)
            },
            spec => UpdateConfig::or_default(spec.as_ref().and_then(|spec| spec.update)),
        }
    }

    /// Returns the latest earlier revision whose update converged.
    #[must_use]
    pub fn last_converged(&self) -> Option<&ServiceRevision> {
        self.history.iter().rfind(|earlier| !earlier.unconverged)
    }

    /// Returns the revision that an automatic rollback restores: the last that converged or, if
    /// none did, the previous one.
    #[must_use]
    pub fn rollback_revision(&self) -> Option<&ServiceRevision> {
        self.last_converged().or(self.history.last())
    }

    /// Whether this proposed update marks the revision of `old`, which it replaces, as not
    /// converged. A proposer does so with an entry in `history` that has no spec.
    #[must_use]
    pub fn marks_unconverged(&self, old: &Self) -> bool {
        let number = old.revision.max(1);
        self.history
            .iter()
            .any(|entry| entry.number == number && entry.unconverged)
    }

    /// Whether this proposed update marks the revision of `old`, in the same way, as a one-shot service.
    #[must_use]
    pub fn marks_runs_once(&self, old: &Self) -> bool {
        let number = old.revision.max(1);
        self.history
            .iter()
            .any(|entry| entry.number == number && entry.runs_once)
    }

    /// Returns the service's version at the last change of its spec. It is known only if that
    /// change created the service or altered its task template or ports.
    #[must_use]
    pub fn version_of_spec(&self) -> Option<u64> {
        let version = self.spec_version?;
        (self.previous_spec_version != Some(version)).then_some(version.index)
    }
}
