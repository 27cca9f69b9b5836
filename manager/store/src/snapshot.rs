//! Encodes the whole state as a snapshot, and decodes it.
//!
//! A snapshot holds only the objects and the data that cannot be derived from them. Decoding
//! rebuilds the indexes and free addresses, and checks that nothing is allocated twice.

mod encoder;

use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use imbl::{OrdMap, OrdSet};
use prost::Message;
use swarm_proto::level::LEVEL;
use swarm_proto::v1::{
    Annotations, ObjectKind, ObjectRef, Service, SnapshotCursors, SnapshotEnd, SnapshotHeader,
    SnapshotRecord, SnapshotSpec, SnapshotWaiter, Task, TaskSpec, snapshot_record,
};
use swarm_proto::{NetworkId, ServiceId, Shared, TaskId};

use self::encoder::{Encoder, Item};
use crate::allocator::Waiter;
use crate::index::add_to_index;
use crate::kinds;
use crate::migrations::numeric_cursors;
use crate::objects::{AnyObject, stored};
use crate::state::State;

/// The snapshot format version. Increment it if an older reader would misread the records. Changes
/// that only add fields or records raise the feature level instead.
const FORMAT: u32 = 3;
/// Target size in bytes of a piece (a chunk of whole records). A piece ends as soon as it reaches
/// this size.
const PIECE: usize = 256 << 10;
/// Maximum decoder threads. A single thread assembles their output, so more would not help.
const THREADS_MAX: usize = 4;
/// Maximum number of decoded pieces that each decoder thread may queue.
const AHEAD: usize = 4;
/// Maximum size of a record in bytes. An object has at most about 1 MiB.
const RECORD_MAX: u64 = 16 << 20;
/// Maximum size of a piece from [`State::pieces`] in bytes: an almost full piece plus the largest
/// record and its length prefix.
pub const PIECE_MAX: usize = PIECE + RECORD_MAX as usize + 5;

/// Protobuf field numbers of `SnapshotRecord.object` and `SnapshotRecord.spec` (store.proto).
/// Records are encoded by hand, to avoid copying a million objects into `SnapshotRecord` values.
/// Within `Object`, the field number equals the `ObjectKind` value.
const RECORD_OBJECT: u32 = 2;
const RECORD_SPEC: u32 = 6;
/// An error in decoding a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The snapshot uses features that this version of swarmd does not have.
    #[error(
        "the cluster's state needs feature level {needed}, and this build has {LEVEL}: upgrade this manager"
    )]
    FeatureLevel {
        /// The required feature level.
        needed: u32,
    },
    /// The snapshot has an unsupported format version.
    #[error(
        "the snapshot has format {found}, and this version of swarm reads formats 1 to {FORMAT}: upgrade this manager"
    )]
    Format {
        /// The format version in the snapshot.
        found: u32,
    },
    /// The snapshot is truncated, corrupt or inconsistent.
    #[error("the snapshot is damaged: {0}")]
    Damaged(String),
}

impl State {
    /// Encodes the state. Equal states give equal bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.pieces().collect::<Vec<_>>().concat()
    }

    /// Encodes the state incrementally, in chunks of whole records, so that the full encoding
    /// (hundreds of megabytes for a million tasks) is never in memory. Takes 1 to 2 µs per object.
    pub fn pieces(&self) -> impl Iterator<Item = Vec<u8>> + Send + '_ {
        let mut encoder = Encoder::default();
        let mut items = self.items();
        let mut ended = false;
        std::iter::from_fn(move || {
            while encoder.bytes.len() < PIECE && !ended {
                match items.next() {
                    Some(item) => encoder.put(item),
                    None => {
                        ended = true;
                        encoder.put(Item::End);
                    }
                }
            }
            encoder.take()
        })
    }

    /// Returns all items of the snapshot in order, except the end marker.
    fn items(&self) -> impl Iterator<Item = Item> + Send {
        let header = SnapshotHeader {
            format: FORMAT,
            index: self.index,
            term: self.term,
            turns: self.ipam.next_turn(),
            level: self.level,
        };
        // Adjacent tasks usually belong to the same service, so cache the lookup.
        let mut last: Option<&Service> = None;
        let objects = self.objects().map(move |object| {
            let AnyObject::Task(task) = &object else {
                return Item::Object(object, SnapshotSpec::Own);
            };
            if last.is_none_or(|service| service.id != task.service_id) {
                last = self.service(&task.service_id).map(|service| &**service);
            }
            let spec = spec_source(task, last);
            Item::Object(object, spec)
        });
        let cursors = self.ipam.cursors().map(|(network, next)| SnapshotCursors {
            network_id: network.to_string(),
            next,
        });
        let waiting = self.ipam.waiting().map(|(queued, network, turn)| {
            let (kind, id) = match queued {
                Waiter::Task(id) => (ObjectKind::Task, id.to_string()),
                Waiter::Service(id) => (ObjectKind::Service, id.to_string()),
            };
            SnapshotWaiter {
                turn,
                network_id: network.to_string(),
                r#ref: Some(ObjectRef {
                    kind: kind.into(),
                    id,
                }),
            }
        });
        std::iter::once(Item::Header(header))
            .chain(objects)
            .chain(cursors.map(Item::Cursors))
            .chain(waiting.map(Item::Waiter))
    }

    /// Decodes the output of [`State::encode`].
    ///
    /// # Errors
    /// Fails if the snapshot is damaged or too new; see [`DecodeError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::decode_pieces(&split(bytes)?, |piece| Ok(*piece))
    }

    /// Decodes the output of [`State::pieces`]. `open` returns the bytes of a piece.
    ///
    /// Pieces are opened and decoded round-robin by one thread per core (at most four), and the
    /// state is assembled from them in order.
    ///
    /// # Errors
    /// Fails as [`State::decode`] does. An error from `open` becomes [`DecodeError::Damaged`].
    pub fn decode_pieces<P: Sync, B: AsRef<[u8]>>(
        pieces: &[P],
        open: impl Fn(&P) -> Result<B, String> + Sync,
    ) -> Result<Self, DecodeError> {
        let open = |piece: &P| open(piece).map_err(DecodeError::Damaged);
        let (first, pieces) = pieces
            .split_first()
            .ok_or_else(|| damaged("the file is empty"))?;
        let first = open(first)?;
        // Check the format and feature level before decoding anything else.
        let (header, rest) = split_record(first.as_ref())?;
        let Record::Header(header) = read_record(header, FORMAT)? else {
            return Err(damaged("the file does not begin with a header"));
        };
        let format = header.format;
        let mut restorer = Restorer::new(header)?;
        restorer.take(records(rest, format)?)?;
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = threads.min(THREADS_MAX).min(pieces.len());
        if threads < 2 {
            for piece in pieces {
                restorer.take(records(open(piece)?.as_ref(), format)?)?;
            }
            return restorer.finish();
        }
        std::thread::scope(|scope| {
            let workers = (0..threads).map(|worker| {
                let (decoded, taken) = sync_channel(AHEAD);
                let mut mine = pieces.iter().skip(worker).step_by(threads);
                let read = |piece| records(open(piece)?.as_ref(), format);
                // If a piece is damaged, the receiver is dropped, so `send` fails and ends
                // this thread.
                let decode = move || mine.try_for_each(|piece| decoded.send(read(piece)));
                let spawned = std::thread::Builder::new().spawn_scoped(scope, decode);
                spawned.ok().map(|_| taken)
            });
            let workers: Vec<_> = workers.collect();
            for (number, piece) in pieces.iter().enumerate() {
                let Some(worker) = &workers[number % threads] else {
                    // The thread could not be created, so decode the piece here.
                    restorer.take(records(open(piece)?.as_ref(), format)?)?;
                    continue;
                };
                let decoded = worker.recv();
                restorer.take(decoded.map_err(|_| damaged("a record cannot be decoded"))??)?;
            }
            restorer.finish()
        })
    }
}

/// Returns where the snapshot stores a task's spec. Most tasks use their service's current or
/// previous spec, which is then encoded only once, with the service.
fn spec_source(task: &Task, service: Option<&Service>) -> SnapshotSpec {
    let service = service.filter(|service| service.id == task.service_id);
    let wanted = |found: SnapshotSpec| {
        task.spec.is_some()
            && service.and_then(|service| spec_in(service, found)) == task.spec.as_ref()
    };
    [SnapshotSpec::Services, SnapshotSpec::Previous]
        .into_iter()
        .find(|found| wanted(*found))
        .unwrap_or(SnapshotSpec::Own)
}

fn spec_in(service: &Service, wanted: SnapshotSpec) -> Option<&Shared<TaskSpec>> {
    let spec = match wanted {
        SnapshotSpec::Own => None,
        SnapshotSpec::Services => service.spec.as_ref(),
        SnapshotSpec::Previous => service.previous_spec.as_ref(),
    };
    spec?.task.as_ref()
}

fn damaged(what: &str) -> DecodeError {
    DecodeError::Damaged(what.into())
}

/// A decoded record.
enum Record {
    Header(SnapshotHeader),
    Object(AnyObject, SnapshotSpec),
    Cursors(SnapshotCursors),
    Waiter(SnapshotWaiter),
    End(SnapshotEnd),
}

/// The service whose tasks are being restored. A service's tasks are mostly consecutive, because
/// tasks created together have adjacent IDs.
struct ServiceGroup {
    id: ServiceId,
    service: Option<Arc<Service>>,
    /// The IDs of the service's tasks so far. They are stored in the state when a task of another
    /// service is read.
    tasks: OrdSet<TaskId>,
    /// The previous task's annotations. Later tasks with equal annotations share this copy.
    annotations: Option<Shared<Annotations>>,
}

/// A state that is being restored from records.
struct Restorer {
    state: State,
    /// The service of the previous task.
    group: Option<ServiceGroup>,
    /// Number of records read after the header.
    records: u64,
    ended: bool,
}

impl Restorer {
    /// Validates the header and starts an empty state.
    fn new(header: SnapshotHeader) -> Result<Self, DecodeError> {
        if !(1..=FORMAT).contains(&header.format) {
            return Err(DecodeError::Format {
                found: header.format,
            });
        }
        if header.level > LEVEL {
            return Err(DecodeError::FeatureLevel {
                needed: header.level,
            });
        }
        let mut state = State {
            index: header.index,
            term: header.term,
            level: header.level,
            ..State::default()
        };
        state.ipam.restore_next_turn(header.turns);
        Ok(Self {
            state,
            group: None,
            records: 0,
            ended: false,
        })
    }

    fn take(&mut self, records: Vec<Record>) -> Result<(), DecodeError> {
        let mut records = records.into_iter();
        records.try_for_each(|record| self.take_one(record))
    }

    fn take_one(&mut self, record: Record) -> Result<(), DecodeError> {
        if self.ended {
            return Err(damaged("data follows the end record"));
        }
        match record {
            Record::Header(_) => return Err(damaged("two headers")),
            Record::Object(mut object, spec) => {
                if let AnyObject::Task(task) = &mut object {
                    self.enter_service_group(Arc::make_mut(task), spec)?;
                }
                let restored = object.restore(&mut self.state);
                restored.map_err(DecodeError::Damaged)?;
            }
            Record::Cursors(cursors) => {
                let ipam = &mut self.state.ipam;
                ipam.restore_cursors(&cursors.network_id, &cursors.next);
            }
            Record::Waiter(waiter) => {
                let wanted = waiter.r#ref.unwrap_or_default();
                let queued = match wanted.kind() {
                    ObjectKind::Task => Waiter::Task(TaskId::from(wanted.id)),
                    ObjectKind::Service => Waiter::Service(ServiceId::from(wanted.id)),
                    _ => return Err(damaged("the address queue has an entry of an unknown kind")),
                };
                let network = NetworkId::from(waiter.network_id);
                let ipam = &mut self.state.ipam;
                if !ipam.restore_waiting(queued, network, waiter.turn) {
                    return Err(damaged("the address queue has a duplicate entry"));
                }
            }
            Record::End(end) if end.records == self.records => self.ended = true,
            Record::End(_) => return Err(damaged("records are missing")),
        }
        self.records += 1;
        Ok(())
    }

    /// Indexes a restored task under its service, and makes it share the spec and annotations in
    /// memory with the service's other tasks.
    fn enter_service_group(
        &mut self,
        task: &mut Task,
        spec: SnapshotSpec,
    ) -> Result<(), DecodeError> {
        if self
            .group
            .as_ref()
            .is_none_or(|group| group.id.as_str() != task.service_id)
        {
            self.flush_service_group();
            let state = &mut self.state;
            self.group = Some(ServiceGroup {
                id: ServiceId::from(&task.service_id),
                service: state.service(&task.service_id).cloned(),
                tasks: state
                    .tasks_by_service
                    .remove(task.service_id.as_str())
                    .unwrap_or_default(),
                annotations: None,
            });
        }
        let Some(group) = &mut self.group else {
            return Ok(());
        };
        if spec != SnapshotSpec::Own {
            let service = group.service.as_ref();
            let spec = service.and_then(|service| spec_in(service, spec));
            let spec = spec.ok_or_else(|| damaged("a task refers to a missing service spec"))?;
            task.spec = Some(spec.clone());
        }
        let annotations = &mut task.service_annotations;
        if !Shared::share(annotations, group.annotations.as_ref()) {
            group.annotations.clone_from(annotations);
        }
        let id = TaskId::from(&task.id);
        if task.is_one_off() {
            add_to_index(&mut self.state.one_offs_by_service, &task.service_id, id);
        } else {
            group.tasks.insert(id);
        }
        Ok(())
    }

    /// Stores the current service's task index in the state.
    fn flush_service_group(&mut self) {
        if let Some(group) = self.group.take().filter(|group| !group.tasks.is_empty()) {
            let tasks_by_service = &mut self.state.tasks_by_service;
            tasks_by_service.insert(group.id, group.tasks);
        }
    }

    fn finish(mut self) -> Result<State, DecodeError> {
        if !self.ended {
            return Err(damaged("the file is cut off"));
        }
        self.flush_service_group();
        let state = self.state;
        if state.names.values().map(OrdMap::len).sum::<usize>() == kinds::names(&state) {
            Ok(state)
        } else {
            Err(damaged("two objects have the same name"))
        }
    }
}

/// Splits an encoded state into pieces of whole records.
///
/// # Errors
/// Fails if a record is truncated or too long.
pub fn split(bytes: &[u8]) -> Result<Vec<&[u8]>, DecodeError> {
    let mut pieces = Vec::new();
    let mut rest = bytes;
    while !rest.is_empty() {
        let piece = rest;
        let mut length = 0;
        while length < PIECE && !rest.is_empty() {
            let (_, after) = split_record(rest)?;
            length += rest.len() - after.len();
            rest = after;
        }
        pieces.push(&piece[..length]);
    }
    Ok(pieces)
}

/// Decodes all records of a piece.
fn records(mut piece: &[u8], format: u32) -> Result<Vec<Record>, DecodeError> {
    let mut records = Vec::new();
    while !piece.is_empty() {
        let (record, rest) = split_record(piece)?;
        records.push(read_record(record, format)?);
        piece = rest;
    }
    Ok(records)
}

fn read_record(record: &[u8], format: u32) -> Result<Record, DecodeError> {
    use snapshot_record::Record as Read;
    let malformed = |error: prost::DecodeError| DecodeError::Damaged(error.to_string());
    if format <= numeric_cursors::LAST_FORMAT
        && let Some(cursors) = numeric_cursors::decode(record).map_err(malformed)?
    {
        return Ok(Record::Cursors(cursors));
    }
    let record = SnapshotRecord::decode(record).map_err(malformed)?;
    let spec = SnapshotSpec::try_from(record.spec);
    let spec = spec.map_err(|_| damaged("a task has a spec of an unknown kind"))?;
    Ok(match record.record {
        Some(Read::Header(header)) => Record::Header(header),
        Some(Read::Object(object)) => {
            let object =
                stored(object).ok_or_else(|| damaged("found an object of an unknown kind"))?;
            Record::Object(object, spec)
        }
        Some(Read::Cursors(cursors)) => Record::Cursors(cursors),
        Some(Read::Waiter(waiter)) => Record::Waiter(waiter),
        Some(Read::End(end)) => Record::End(end),
        None => return Err(damaged("found a record of an unknown kind")),
    })
}

/// Splits off the first record. Returns it without its length prefix, and the remaining bytes.
fn split_record(bytes: &[u8]) -> Result<(&[u8], &[u8]), DecodeError> {
    let mut length = 0u64;
    for position in 0..5 {
        let byte = *bytes
            .get(position)
            .ok_or_else(|| damaged("the file is cut off"))?;
        length |= u64::from(byte & 0x7f) << (7 * position);
        if byte & 0x80 == 0 {
            if length > RECORD_MAX {
                break;
            }
            let rest = &bytes[position + 1..];
            let length = usize::try_from(length).unwrap_or(usize::MAX);
            let split = rest.split_at_checked(length);
            return split.ok_or_else(|| damaged("the file is cut off"));
        }
    }
    Err(damaged("a record exceeds the size limit"))
}

#[cfg(test)]
mod tests;
