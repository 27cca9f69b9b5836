//! Images that are stored in the cluster, and the specs that can name them.

use crate::image::ImageRef;
use crate::v1::stack_change::Before;
use crate::v1::{ClusterImage, Service, ServiceSpec, StackRevision};

impl ClusterImage {
    /// Returns the full name with the digest, under which nodes keep the image.
    #[must_use]
    pub fn reference(&self) -> String {
        format!("{}@{}", self.name, self.digest)
    }

    /// Whether a user has pushed it. Otherwise it is from a registry; see `kept_for`.
    #[must_use]
    pub fn is_pushed(&self) -> bool {
        self.kept_for.is_empty()
    }

    /// Whether `image` is a spelling of [`Self::reference`].
    #[must_use]
    pub fn has_reference(&self, image: &str) -> bool {
        image.ends_with(&self.digest)
            && ImageRef::parse(image).is_ok_and(|it| it.whole() == self.reference())
    }

    /// Returns the name as users write it: "shop:1" for "docker.io/library/shop:1".
    #[must_use]
    pub fn short_name(&self) -> &str {
        let name = self.name.strip_prefix("docker.io/").unwrap_or(&self.name);
        let short = name.strip_prefix("library/");
        short.filter(|short| !short.contains('/')).unwrap_or(name)
    }

    /// Returns the [short name](Self::short_name) with the digest.
    #[must_use]
    pub fn short_reference(&self) -> String {
        format!("{}@{}", self.short_name(), self.digest)
    }

    /// Returns the name of the user who pushed it, or that user's rights if no name is recorded.
    #[must_use]
    pub fn shown_pusher(&self) -> String {
        match &self.pushed_by {
            Some(rights) if self.pusher.is_empty() => format!("a user ({rights})"),
            _ => self.pusher.clone(),
        }
    }

    /// Whether `image` names this image: by its digest if it has one, or else by its tag.
    #[must_use]
    pub fn is_named(&self, image: &ImageRef) -> bool {
        match image.digest() {
            Some(digest) => digest == self.digest,
            None => image.whole() == self.name,
        }
    }

    /// Returns the IDs of the nodes that have reported a copy.
    pub fn holders(&self) -> impl Iterator<Item = &str> {
        let stored = self.copies.iter().filter(|(_, copy)| copy.stored);
        stored.map(|(node, _)| node.as_str())
    }
}

impl Service {
    /// Returns the current spec, and each earlier one that a rollback can restore.
    pub fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        let earlier = self
            .history
            .iter()
            .flat_map(|earlier| earlier.spec.as_deref());
        self.spec.iter().chain(&self.previous_spec).chain(earlier)
    }
}

impl StackRevision {
    /// Returns the service specs that an undo would restore.
    pub fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.changes
            .iter()
            .filter_map(|change| match &change.before {
                Some(Before::Service(spec)) => Some(spec),
                _ => None,
            })
    }
}
