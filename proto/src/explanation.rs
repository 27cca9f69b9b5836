//! The subjects of the parts of a `swarm why` explanation.

use crate::v1::ExplanationPart;

impl ExplanationPart {
    /// The subject of the part that summarises a service's spec. Programs compare subjects, so the
    /// value must not change between releases.
    pub const DESIRED: &'static str = "wanted";

    /// Returns the subject as it is shown to users.
    #[must_use]
    pub fn title(&self) -> &str {
        match self.subject.as_str() {
            Self::DESIRED => "desired",
            subject => subject,
        }
    }
}
