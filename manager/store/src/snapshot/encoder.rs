//! Writes the records of a snapshot.

use std::sync::Arc;

use prost::Message;
use prost::encoding::{
    WireType, encode_key, encode_varint, encoded_len_varint, key_len, message, string,
};
use swarm_proto::v1::{
    ObjectKind, SnapshotCursors, SnapshotEnd, SnapshotHeader, SnapshotRecord, SnapshotSpec,
    SnapshotWaiter, Task, snapshot_record,
};

use super::{RECORD_OBJECT, RECORD_SPEC};
use crate::objects::AnyObject;

/// Protobuf field numbers of `Task`, used to locate the spec and remove it from an encoded task.
mod task_fields {
    pub(super) const ID: u32 = 1;
    pub(super) const META: u32 = 2;
    pub(super) const SPEC: u32 = 3;
}

/// An item to encode as a record.
pub(super) enum Item {
    Header(SnapshotHeader),
    Object(AnyObject, SnapshotSpec),
    Cursors(SnapshotCursors),
    Waiter(SnapshotWaiter),
    End,
}

/// An encoder of length-prefixed records.
#[derive(Default)]
pub(super) struct Encoder {
    /// The encoded records of the current chunk (piece) of the snapshot.
    pub(super) bytes: Vec<u8>,
    /// Number of records written, excluding the header and the end marker.
    records: u64,
}

impl Encoder {
    /// Returns the records encoded since the last call; `None` if there are none.
    pub(super) fn take(&mut self) -> Option<Vec<u8>> {
        let next = Vec::with_capacity(self.bytes.len());
        Some(std::mem::replace(&mut self.bytes, next)).filter(|piece| !piece.is_empty())
    }

    pub(super) fn put(&mut self, item: Item) {
        use snapshot_record::Record;
        if !matches!(item, Item::Header(_) | Item::End) {
            self.records += 1;
        }
        match item {
            Item::Header(header) => self.put_record(Record::Header(header)),
            Item::Object(AnyObject::Task(task), found) => self.put_task(&task, found),
            Item::Object(object, _) => self.put_object(&object),
            Item::Cursors(cursors) => self.put_record(Record::Cursors(cursors)),
            Item::Waiter(waiter) => self.put_record(Record::Waiter(waiter)),
            Item::End => self.put_record(Record::End(SnapshotEnd {
                records: self.records,
            })),
        }
    }

    fn put_record(&mut self, record: snapshot_record::Record) {
        let record = SnapshotRecord {
            record: Some(record),
            spec: SnapshotSpec::Own.into(),
        };
        record
            .encode_length_delimited(&mut self.bytes)
            .expect("the buffer grows as needed");
    }

    /// Encodes an object's record like `put_record`, but without copying the object.
    fn put_object(&mut self, object: &AnyObject) {
        let field = object.kind() as u32;
        let length = object.encoded_len();
        let object_len = key_len(field) + encoded_len_varint(length as u64) + length;
        let record_len =
            key_len(RECORD_OBJECT) + encoded_len_varint(object_len as u64) + object_len;
        let bytes = &mut self.bytes;
        encode_varint(record_len as u64, bytes);
        encode_key(RECORD_OBJECT, WireType::LengthDelimited, bytes);
        encode_varint(object_len as u64, bytes);
        encode_key(field, WireType::LengthDelimited, bytes);
        encode_varint(length as u64, bytes);
        object.encode(bytes);
    }

    /// Like `put_object`, but omits a spec that the task shares with its service.
    fn put_task(&mut self, task: &Arc<Task>, found: SnapshotSpec) {
        const FIELD: u32 = ObjectKind::Task as u32;
        let (Some(spec), true) = (&task.spec, found != SnapshotSpec::Own) else {
            return self.put_object(&AnyObject::Task(task.clone()));
        };
        let bytes = &mut self.bytes;
        let spec_len = message::encoded_len(task_fields::SPEC, spec);
        let task_len = task.encoded_len() - spec_len;
        let object_len = key_len(FIELD) + encoded_len_varint(task_len as u64) + task_len;
        let found_len = key_len(RECORD_SPEC) + 1;
        let record_len =
            key_len(RECORD_OBJECT) + encoded_len_varint(object_len as u64) + object_len + found_len;
        encode_varint(record_len as u64, bytes);
        encode_key(RECORD_OBJECT, WireType::LengthDelimited, bytes);
        encode_varint(object_len as u64, bytes);
        encode_key(FIELD, WireType::LengthDelimited, bytes);
        encode_varint(task_len as u64, bytes);
        // Fields are encoded in field number order, so the spec follows the ID and the metadata.
        let mut spec_at = bytes.len();
        if !task.id.is_empty() {
            spec_at += string::encoded_len(task_fields::ID, &task.id);
        }
        if let Some(meta) = &task.meta {
            spec_at += message::encoded_len(task_fields::META, meta);
        }
        task.encode_raw(bytes);
        bytes.drain(spec_at..spec_at + spec_len);
        encode_key(RECORD_SPEC, WireType::Varint, bytes);
        encode_varint(found as u64, bytes);
    }
}
