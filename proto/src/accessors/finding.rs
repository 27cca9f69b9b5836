//! The subject of a finding.

use crate::v1::{AffectedObject, Finding};

impl AffectedObject {
    /// Returns the object as a finding's subject names it, such as "service web".
    #[must_use]
    pub fn label(&self) -> String {
        format!("{} {}", self.kind().word(), self.name)
    }
}

impl Finding {
    /// Returns the object with the root cause. Returns `None` for a subject such as "managers".
    #[must_use]
    pub fn subject_object(&self) -> Option<&AffectedObject> {
        self.affected
            .first()
            .filter(|first| first.label() == self.subject)
    }
}
