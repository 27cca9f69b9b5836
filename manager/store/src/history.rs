//! The recent changes that watchers read, and the decision when to drop one. Pure.
//!
//! A change that every watcher has read serves only a client that resumes its watch, so much less
//! of those is kept. The large limits apply during a burst, while a watcher lags.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use prost::Message as _;
use prost_types::Timestamp;
use swarm_proto::v1::{Author, Service, ServiceSpec, Task, TaskAccess, TaskSpec};

use crate::objects::Event;
use crate::state::State;

/// Maximum number of changes.
pub(crate) const RETAINED_CHANGES: usize = 4096;
/// Maximum number of their events. A loop that is further behind is faster with a snapshot.
const RETAINED_EVENTS: usize = 1 << 16;
/// Maximum memory of the changes, in bytes.
pub(crate) const RETAINED_BYTES: usize = 128 << 20;
/// The same once every watcher has read the oldest one.
pub(crate) const READ_BYTES: usize = 4 << 20;
/// Maximum number of changes that also keep the resulting [`State`], and with it replaced tree nodes.
pub(crate) const RETAINED_STATES: usize = 256;
/// The same once every watcher has read the oldest one.
const READ_STATES: usize = 32;

/// A change; see [`crate::Change`].
#[derive(Debug)]
pub(crate) struct RetainedChange {
    pub index: u64,
    pub events: Arc<[Event]>,
    pub state: Option<Arc<State>>,
    pub at: Option<Timestamp>,
    pub author: Option<Arc<Author>>,
    pub access: Option<Arc<TaskAccess>>,
    /// The result of [`footprint`].
    pub bytes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    /// Oldest first.
    changes: VecDeque<RetainedChange>,
    events: usize,
    bytes: usize,
    /// This many of the newest changes have their state.
    states: usize,
    /// The index of the last dropped change.
    forgotten: u64,
    /// The number of watchers by an index up to which they have read.
    readers: BTreeMap<u64, usize>,
    /// The number of future watchers, for which no change counts as read.
    pub holds: usize,
}

impl History {
    /// Drops all changes, and continues after `index`.
    pub fn restart(&mut self, index: u64) {
        *self = Self {
            forgotten: index,
            readers: std::mem::take(&mut self.readers),
            holds: self.holds,
            ..Self::default()
        };
    }

    pub fn forgotten(&self) -> u64 {
        self.forgotten
    }

    pub fn push(&mut self, change: RetainedChange) {
        self.events += change.events.len();
        self.bytes += change.bytes;
        self.states += 1;
        self.changes.push_back(change);
    }

    /// Returns the first retained change after `index`.
    pub fn after(&self, index: u64) -> Option<&RetainedChange> {
        let next = self.changes.partition_point(|change| change.index <= index);
        self.changes.get(next)
    }

    pub fn add_reader(&mut self, after: u64) {
        *self.readers.entry(after).or_default() += 1;
    }

    pub fn remove_reader(&mut self, after: u64) {
        if let Entry::Occupied(mut count) = self.readers.entry(after) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Enforces the limits. Returns the evicted data, which is slow to free and should be dropped
    /// outside the lock.
    #[must_use]
    pub fn evict(&mut self) -> impl Sized + use<> {
        let read = self.read_by_all();
        let (mut states, mut changes) = (Vec::new(), Vec::new());
        let with_states = self.changes.len() - self.states..;
        for change in self.changes.range_mut(with_states) {
            let limit = if change.index <= read {
                READ_STATES
            } else {
                RETAINED_STATES
            };
            if self.states <= limit {
                break;
            }
            self.states -= 1;
            states.push(change.state.take());
        }
        while self.is_too_long()
            && let Some(oldest) = self.changes.pop_front()
        {
            self.events -= oldest.events.len();
            self.bytes -= oldest.bytes;
            self.forgotten = oldest.index;
            changes.push(oldest);
        }
        self.states = self.states.min(self.changes.len());
        (states, changes)
    }

    /// Returns the index up to which every watcher has read. One that has lost changes needs no more.
    fn read_by_all(&self) -> u64 {
        // A manager replays its log before the first watcher exists.
        if self.holds > 0 || self.readers.is_empty() {
            return 0;
        }
        let slowest = self.readers.range(self.forgotten..).next();
        slowest.map_or(u64::MAX, |(index, _)| *index)
    }

    fn is_too_long(&self) -> bool {
        let read = self.read_by_all();
        let is_read = self.changes.front().is_some_and(|it| it.index <= read);
        let exceeds_limits = self.changes.len() > RETAINED_CHANGES
            || self.events > RETAINED_EVENTS
            || self.bytes > if is_read { READ_BYTES } else { RETAINED_BYTES };
        exceeds_limits && self.changes.len() > 1
    }
}

/// Estimates the memory that a change keeps in use. That is the objects which it has replaced: each
/// new one is part of the state, or is replaced by a later change.
pub(crate) fn footprint(events: &[Event]) -> usize {
    /// An allowance for an object's IDs, addresses and map nodes.
    const SMALL_PARTS: usize = 1024;
    const SPEC: usize = size_of::<ServiceSpec>() + size_of::<TaskSpec>() + SMALL_PARTS;
    let replaced = |event: &Event| match event {
        // The versions of a task share their spec, and those of a service their earlier specs.
        Event::Task {
            old: Some(old),
            new: Some(_),
        } => Some(size_of::<Task>() + old.status.as_ref().map_or(0, |it| it.encoded_len())),
        Event::Service {
            old: Some(old),
            new: Some(_),
        } => {
            let specs = [&old.spec, &old.previous_spec].into_iter().flatten();
            Some(size_of::<Service>() + specs.map(|it| SPEC + it.encoded_len()).sum::<usize>())
        }
        _ => event.before().map(|old| old.size() + old.encoded_len()),
    };
    let objects = events
        .iter()
        .filter_map(replaced)
        .map(|it| it + SMALL_PARTS);
    size_of::<RetainedChange>() + size_of_val(events) + objects.sum::<usize>()
}
