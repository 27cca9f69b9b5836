//! A batch of journal entries that stay encoded: a decoded one takes ten times the memory. Pure.

use std::time::Duration;

use prost::Message;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::JournalEntry;
use tokio_util::bytes::Bytes;

/// Has the encoding of a [`swarm_proto::v1::JournalPage`].
#[derive(Clone, Message)]
pub(super) struct Page {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub entries: Vec<Bytes>,
    #[prost(bool, tag = "2")]
    pub after_gap: bool,
}

/// The part of a [`JournalEntry`] that has its [`Position`].
#[derive(Message)]
struct Head {
    #[prost(message, required, tag = "1")]
    event: Position,
}

/// The time and the Raft index in a [`swarm_proto::v1::Happening`].
#[derive(Message)]
pub(super) struct Position {
    #[prost(message, required, tag = "1")]
    at: prost_types::Timestamp,
    #[prost(uint64, tag = "10")]
    pub index: u64,
}

impl Position {
    pub fn of(entry: &[u8]) -> Self {
        Head::decode(entry).unwrap_or_default().event
    }

    pub fn time(&self) -> Duration {
        since_epoch(&self.at)
    }
}

impl Page {
    /// Adds an entry, and returns its size in bytes.
    pub fn push(&mut self, entry: &JournalEntry) -> usize {
        let encoded = entry.encode_to_vec();
        let bytes = encoded.len();
        self.entries.push(encoded.into());
        bytes
    }

    pub fn last_index(&self) -> Option<u64> {
        Some(Position::of(self.entries.last()?).index)
    }

    /// Decodes the entries whose position is wanted.
    pub fn select(
        self,
        is_wanted: impl Fn(Position) -> bool,
    ) -> impl Iterator<Item = JournalEntry> {
        let wanted = self
            .entries
            .into_iter()
            .filter(move |entry| is_wanted(Position::of(entry)));
        wanted.filter_map(|entry| JournalEntry::decode(&*entry).ok())
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::time::timestamp;
    use swarm_proto::v1::{Happening, JournalPage, Object};

    use super::*;

    #[test]
    fn a_page_has_the_encoding_that_releases_have_written() {
        let entry = |index| JournalEntry {
            event: Some(Happening {
                at: Some(timestamp(Duration::from_secs(index * 10))),
                name: "web".into(),
                index,
                ..Happening::default()
            }),
            before: Some(Object::default()),
        };
        let entries = vec![entry(1), entry(2), entry(3)];
        let written = JournalPage {
            entries,
            after_gap: true,
        }
        .encode_to_vec();
        let page = Page::decode(&*written).unwrap();
        assert_eq!(page.encode_to_vec(), written);
        let selected = page.select(|at| at.index < 3 && at.time().as_secs() > 10);
        assert_eq!(Vec::from_iter(selected), [entry(2)]);
    }
}
