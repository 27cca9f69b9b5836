//! Decides what is left of an image when one of its names is removed. Does no I/O.

use std::collections::BTreeSet;

use swarm_proto::image::ImageRef;

use super::lookup::NamedImage;
use crate::reference::repository_of;
use crate::store::ImageRecord;

impl NamedImage {
    /// Returns the records that remain without `name`, or `None` if the image lacks that name.
    ///
    /// As in Docker, removing a digest leaves the tags, and the last tag of a repository takes the
    /// repository's digests with it.
    pub(super) fn without(&self, name: &ImageRef) -> Option<Vec<ImageRecord>> {
        let whole = name.whole();
        let is_in_repository =
            |it: &ImageRecord| repository_of(&it.reference) == repository_of(&whole);
        let mut rest = self.records.clone();
        if let Some(pin) = name.digest() {
            let has_pin = |it: &ImageRecord| {
                is_in_repository(it)
                    && (it.reference.ends_with(pin) || it.digests.iter().any(|it| it == pin))
            };
            rest.retain(|it| !has_pin(it) || !is_pinned(it));
            for record in rest.iter_mut().filter(|it| has_pin(it)) {
                record.digests.clear();
            }
        } else {
            rest.retain(|it| it.reference != whole);
            if rest.iter().filter(|it| is_in_repository(it)).all(is_pinned) {
                rest.retain(|it| !is_in_repository(it));
            }
        }
        if rest == self.records {
            return None;
        }
        if rest.iter().all(is_untagged) {
            rest.clear();
        }
        Some(rest)
    }

    /// Returns whether all names of the image are in one repository, and at most one is a tag.
    pub(super) fn has_single_reference(&self) -> bool {
        let named = self.records.iter().filter(|it| !is_untagged(it));
        let repositories: BTreeSet<&str> = named.map(|it| repository_of(&it.reference)).collect();
        repositories.len() <= 1 && self.tags().len() <= 1
    }
}

fn is_pinned(record: &ImageRecord) -> bool {
    record.reference.contains('@')
}

fn is_untagged(record: &ImageRecord) -> bool {
    record.reference == record.config
}
