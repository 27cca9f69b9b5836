//! The subjects (section headings) in the output of `swarm why`.

use crate::v1::ExplanationPart;

impl ExplanationPart {
    /// The subject of the `swarm why` section that summarises a service's spec. Clients match on
    /// this string, so it must not change between releases.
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
