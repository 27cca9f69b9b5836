//! A service's preference for nearby backends, and a node's site.

use crate::keyword::Keyword as _;
use crate::v1::{BackendPreference, Node, ServiceSpec};

/// Number of significant bytes of a site's name, which each endpoint of its nodes carries.
const SITE_MAX: usize = 128;

impl BackendPreference {
    /// The service label with which Docker's clients set the preference.
    pub const LABEL: &'static str = "swarm.prefer-backends";
}

impl ServiceSpec {
    /// Returns the preference in effect: that of [`BackendPreference::LABEL`], or else the field's.
    #[must_use]
    pub fn backend_preference(&self) -> BackendPreference {
        self.annotations
            .as_ref()
            .and_then(|named| named.labels.get(BackendPreference::LABEL))
            .and_then(|word| BackendPreference::from_word(word))
            .unwrap_or(self.prefer_backends())
    }
}

impl Node {
    /// Returns the significant part of the label `site`; empty if the node has none.
    #[must_use]
    pub fn site(&self) -> &str {
        let site = self.labels().get("site").map_or("", String::as_str);
        let end = site.char_indices().find(|(at, _)| *at >= SITE_MAX);
        end.map_or(site, |(at, _)| &site[..at])
    }
}
