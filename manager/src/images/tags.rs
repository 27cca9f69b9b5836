//! Chooses among the pushes of a tag when users with different rights share a service. Pure.
//!
//! [`resolve`] skips the pushes that a user does not trust or cannot see, so its result can be older
//! than another user's. This module never lets that happen silently: the service keeps the newer
//! image, or the user gets an error or a warning.

use std::sync::Arc;

use swarm_proto::image::ImageRef;
use swarm_proto::v1::{ClusterImage, Rights, ServiceSpec};
use swarm_store::State;

use super::{digests_in_cluster, resolve};

/// A tag, as one user sees it.
pub struct Tag<'a> {
    state: &'a State,
    rights: &'a Rights,
    named: ImageRef,
    /// The push that the tag resolves to for this user.
    resolved: Option<&'a Arc<ClusterImage>>,
}

impl<'a> Tag<'a> {
    /// Looks up the tag of `named`, ignoring any digest. Returns `None` if it has only a digest.
    #[must_use]
    pub fn of(state: &'a State, rights: &'a Rights, named: &ImageRef) -> Option<Self> {
        let named = named.unpinned()?;
        Some(Self {
            state,
            rights,
            resolved: resolve(state, rights, &named),
            named,
        })
    }

    /// Returns the later pushes of other content than the tag resolves to.
    fn skipped(&self) -> impl Iterator<Item = &'a Arc<ClusterImage>> + use<'a> {
        let (name, resolved) = (self.named.whole(), self.resolved);
        self.state.images().filter(move |it| {
            it.name == name
                && resolved
                    .is_none_or(|old| old.push_index < it.push_index && old.digest != it.digest)
        })
    }

    /// Returns the last skipped push that the user may learn of, which is never another team's.
    fn newest(&self) -> Option<&'a Arc<ClusterImage>> {
        let known = self.skipped().filter(|it| {
            self.rights.cover(&it.labels) || (self.resolved.is_some() && it.labels.is_empty())
        });
        known.max_by_key(|it| it.push_index)
    }

    /// Returns the skipped push that has this digest.
    #[must_use]
    pub fn skipped_with(&self, digest: &str) -> Option<&'a Arc<ClusterImage>> {
        let same = self.skipped().filter(|it| it.digest == digest);
        same.min_by_key(|it| it.push_index)
    }

    /// Whether a client must leave the tag unpinned for the service with this name, or for any if
    /// that is `None`. The managers would take a digest for the user's explicit choice.
    #[must_use]
    pub fn is_ambiguous(&self, service: Option<&str>) -> bool {
        let mut deployed = self
            .state
            .services()
            .filter(|it| {
                service.is_none_or(|name| it.name() == name) && self.rights.cover(it.labels())
            })
            .filter_map(|it| it.spec.as_ref())
            .flat_map(digests_in_cluster);
        (self.resolved.is_some() && self.newest().is_some())
            || deployed.any(|digest| self.skipped_with(digest).is_some())
    }

    /// Checks that a service with the digest `current` may get the push that the tag resolves to.
    ///
    /// # Errors
    /// Fails if that changes its image, and another user who can deploy it has pushed a newer one.
    pub fn check(&self, current: Option<&str>, spec: &ServiceSpec) -> Result<(), String> {
        let Some(older) = self
            .resolved
            .filter(|it| Some(it.digest.as_str()) != current)
        else {
            return Ok(());
        };
        let can_deploy =
            |pusher: &Rights| spec.annotations.iter().all(|it| pusher.cover(&it.labels));
        let newer = self.skipped().filter(|it| {
            self.rights.cover(&it.labels) && it.pushed_by.as_ref().is_some_and(can_deploy)
        });
        let Some(newer) = newer.max_by_key(|it| it.push_index) else {
            return Ok(());
        };
        Err(format!(
            "{}, or {} for the older one",
            untrusted(newer),
            older.short_reference()
        ))
    }

    /// Returns the warning for a service that gets the image with `digest`, unless that is the newest.
    #[must_use]
    pub fn warning(&self, digest: Option<&str>) -> Option<String> {
        let newest = self.newest()?;
        let is_as_new = |it: &Arc<ClusterImage>| {
            Some(it.digest.as_str()) == digest && it.push_index >= newest.push_index
        };
        if self.skipped().any(is_as_new) {
            return None;
        }
        Some(if self.rights.cover(&newest.labels) {
            untrusted(newest)
        } else {
            format!(
                "a newer push of {} is not used, because it lacks the labels of your role: ask an admin to push it with --label",
                newest.short_name()
            )
        })
    }
}

fn untrusted(newer: &ClusterImage) -> String {
    format!(
        "the tag {} does not resolve to the newer push by {}, who has fewer rights than you: specify {} to run it",
        newer.short_name(),
        newer.shown_pusher(),
        newer.short_reference()
    )
}
