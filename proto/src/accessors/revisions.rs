//! Queries on the current and earlier specs of a service.

use crate::v1::{Service, ServiceRevision};

impl Service {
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
        (self.history.iter()).any(|entry| entry.number == number && entry.unconverged)
    }

    /// Returns the service's version at the last change of its spec. It is known only if that
    /// change created the service or altered its task template or ports.
    #[must_use]
    pub fn version_of_spec(&self) -> Option<u64> {
        let version = self.spec_version?;
        (self.previous_spec_version != Some(version)).then_some(version.index)
    }
}
