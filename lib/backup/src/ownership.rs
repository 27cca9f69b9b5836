//! Which cluster a destination belongs to, as small files in it say.
//!
//! ```text
//! .owner-NUMBER-EPOCH-CLUSTER-WRITER     that epoch of that cluster has taken the destination over
//! .intruder-NUMBER-EPOCH-CLUSTER-WRITER  it has written there while the owner NUMBER was another
//! ```
//!
//! The highest number is the owner. The names say everything and no file is replaced, so this needs
//! neither a clock nor the right to read or delete. No cluster is kept from writing, because the
//! one that has lost the destination may be the one in production.

use std::io;

use swarm_proto::v1::Cluster;

use crate::destination::{Destination, Entry};
use crate::layout::OWNER;

const INTRUDER: &str = ".intruder-";
const TEXT: &[u8] = b"The name of this file says which swarm writes its backups here.\n";
/// The writer of a command, as opposed to that of a schedule.
const MANUAL: &str = "manual";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Mark {
    number: u64,
    epoch: u64,
    cluster_id: String,
    writer: String,
}

impl Mark {
    fn parse(name: &str, prefix: &str) -> Option<Self> {
        let (rest, writer) = name.strip_prefix(prefix)?.rsplit_once('-')?;
        let mut parts = rest.splitn(3, '-');
        Some(Self {
            number: parts.next()?.parse().ok()?,
            epoch: parts.next()?.parse().ok()?,
            cluster_id: parts.next()?.to_owned(),
            writer: writer.to_owned(),
        })
    }

    fn name(&self, prefix: &str) -> String {
        let Self {
            number,
            epoch,
            cluster_id,
            writer,
        } = self;
        format!("{prefix}{number}-{epoch}-{cluster_id}-{writer}")
    }

    fn is_of(&self, cluster: &Cluster) -> bool {
        self.cluster_id == cluster.id && self.epoch == cluster.epoch
    }

    /// Whether `cluster` was restored or recovered from this mark's writer.
    fn precedes(&self, cluster: &Cluster) -> bool {
        self.cluster_id == cluster.id
            && cluster
                .earlier_epochs
                .iter()
                .any(|it| it.epoch == self.epoch)
    }
}

/// The marks in a destination.
#[derive(Clone, Debug, Default)]
pub struct Marks {
    /// The last one is the current owner.
    owners: Vec<Mark>,
    intruders: Vec<Mark>,
}

impl Marks {
    /// Finds the marks in a listing.
    #[must_use]
    pub fn of(entries: &[Entry]) -> Self {
        let [mut owners, intruders] = [OWNER, INTRUDER].map(|prefix| {
            Vec::from_iter(
                entries
                    .iter()
                    .filter_map(|it| Mark::parse(&it.name, prefix)),
            )
        });
        owners.sort();
        Self { owners, intruders }
    }

    /// Whether the owner is neither `cluster` nor one from which that stems.
    #[must_use]
    pub fn is_foreign(&self, cluster: &Cluster) -> bool {
        self.owners
            .last()
            .is_some_and(|it| !it.is_of(cluster) && !it.precedes(cluster))
    }

    /// Whether another cluster has taken the destination from the schedule with this `writer`.
    #[must_use]
    pub fn is_taken_over(&self, cluster: &Cluster, writer: &str) -> bool {
        self.has_writer(cluster, writer) && self.owners.last().is_some_and(|it| !it.is_of(cluster))
    }

    /// Whether `cluster` is the owner, and another one has written there since it became that.
    #[must_use]
    pub fn is_contested(&self, cluster: &Cluster) -> bool {
        let owner = self.owners.last().filter(|it| it.is_of(cluster));
        owner.is_some_and(|owner| self.intruders.iter().any(|it| it.number == owner.number))
    }

    fn has_writer(&self, cluster: &Cluster, writer: &str) -> bool {
        self.owners
            .iter()
            .any(|it| it.is_of(cluster) && it.writer == writer)
    }

    /// Returns the name of the mark that must precede a backup. A schedule, which has a `writer`, takes
    /// the destination over once in each epoch. A command takes it only from the cluster's origin.
    fn due(&self, cluster: &Cluster, writer: Option<&str>) -> Option<String> {
        let owner = self.owners.last();
        let is_owner = owner.is_some_and(|it| it.is_of(cluster));
        let takes_over = match writer {
            Some(writer) => !self.has_writer(cluster, writer),
            None => !is_owner && !self.is_foreign(cluster),
        };
        let mark = Mark {
            number: owner
                .map_or(0, |it| it.number)
                .saturating_add(takes_over.into()),
            epoch: cluster.epoch,
            cluster_id: cluster.id.clone(),
            writer: writer.unwrap_or(MANUAL).to_owned(),
        };
        if takes_over {
            Some(mark.name(OWNER))
        } else {
            (!is_owner && !self.intruders.contains(&mark)).then(|| mark.name(INTRUDER))
        }
    }

    /// Records in `destination`, whose marks these are, that `cluster` is about to write a backup. A
    /// failure is ignored, because it must not cost that backup; the next one tries again.
    pub async fn announce(
        &self,
        destination: &Destination,
        cluster: &Cluster,
        writer: Option<&str>,
    ) {
        let Some(name) = self.due(cluster, writer) else {
            return;
        };
        let _: io::Result<bool> = async {
            destination.put(&name, TEXT, "", TEXT.to_vec()).await?;
            let former = self
                .owners
                .iter()
                .filter(|it| name.starts_with(OWNER) && it.is_of(cluster));
            destination
                .remove(former.map(|it| it.name(OWNER)).collect())
                .await
        }
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Place(Vec<Entry>);

    impl Place {
        fn write(&mut self, cluster: &Cluster, writer: Option<&str>) {
            let name = Marks::of(&self.0).due(cluster, writer);
            self.0.extend(name.map(|name| Entry {
                name,
                ..Entry::default()
            }));
        }

        fn has_error(&self, cluster: &Cluster, writer: &str) -> bool {
            let marks = Marks::of(&self.0);
            marks.is_taken_over(cluster, writer) || marks.is_contested(cluster)
        }
    }

    #[test]
    fn a_restore_takes_over_and_both_notice_when_the_original_writes_again() {
        let original = Cluster {
            id: "a".to_owned(),
            ..Cluster::default()
        };
        let restored = Cluster {
            epoch: 100,
            earlier_epochs: original.epochs_until(10),
            ..original.clone()
        };
        for writer in [Some("k"), None] {
            let mut place = Place::default();
            let errors = |place: &Place, writer| {
                [(&original, "k"), (&restored, writer)]
                    .map(|(it, writer)| place.has_error(it, writer))
            };
            place.write(&original, Some("k"));
            assert_eq!(errors(&place, "k"), [false, false]);
            place.write(&restored, Some("k"));
            assert_eq!(errors(&place, "k"), [true, false]);
            place.write(&original, writer);
            place.write(&restored, Some("k"));
            assert_eq!(errors(&place, "k"), [true, true]);
            // A new schedule is the admin's decision.
            place.write(&restored, Some("new"));
            assert_eq!(errors(&place, "new"), [true, false]);
        }
    }
}
