//! The messages of the GELF log driver, with Docker's field names.

use std::io::Read as _;

use flate2::read::{GzEncoder, ZlibEncoder};
use serde_json::{Value, json};
use swarm_proto::log_driver::{Compression, Gelf, LogAddress};

use super::syslog::{ERROR, INFO};
use super::{LogMetadata, text};
use crate::LogLine;
use crate::logs::join::boundary;

/// Length of a chunk's header: two magic bytes, the message's ID, the chunk's number and their count.
const HEADER: usize = 12;
/// Bytes of data in a chunk that needs no IP fragments.
const CHUNK: usize = 1420 - HEADER;
/// The same in the largest datagram that Graylog and Logstash accept.
const CHUNK_MAX: usize = 8192 - HEADER;
const CHUNKS_MAX: usize = 128;

pub(super) struct Format {
    to: Gelf,
    /// The fields that all messages of the container have.
    common: Value,
}

impl Format {
    pub fn new(to: Gelf, metadata: &LogMetadata, hostname: &str) -> Self {
        let mut common = json!({
            "version": "1.1",
            "host": hostname,
            "_container_id": metadata.id,
            "_container_name": metadata.name,
            "_image_id": metadata.image_id,
            "_image_name": metadata.image,
            "_command": metadata.command,
            "_tag": metadata.tag,
            "_created": metadata.created,
        });
        for (name, value) in &metadata.fields {
            let name = name.strip_prefix('_').unwrap_or(name);
            common[format!("_{name}")] = value.as_str().into();
        }
        Self { to, common }
    }

    /// Returns what to send for a line. Receivers reject an empty message.
    pub fn messages(&self, line: &LogLine) -> Vec<Vec<u8>> {
        match text(line) {
            [] => Vec::new(),
            text => self.of_text(line, text),
        }
    }

    fn of_text(&self, line: &LogLine, text: &[u8]) -> Vec<Vec<u8>> {
        let mut message = self.common.clone();
        message["short_message"] = String::from_utf8_lossy(text).into();
        message["timestamp"] = ((line.time_nanos / 1_000_000) as f64 / 1e3).into();
        message["level"] = if line.stderr { ERROR } else { INFO }.into();
        let mut message = message.to_string().into_bytes();
        if !matches!(self.to.address, LogAddress::Udp(_)) {
            message.push(0);
            return vec![message];
        }
        let message = self.compressed(message);
        if message.len() <= CHUNKS_MAX * CHUNK_MAX {
            return chunks(message);
        } else if text.len() < CHUNK {
            // The labels and variables alone are too large.
            return Vec::new();
        }
        let halves = <[_; 2]>::from(text.split_at(boundary(text, text.len() / 2)));
        halves.map(|half| self.of_text(line, half)).concat()
    }

    fn compressed(&self, message: Vec<u8>) -> Vec<u8> {
        let Some((format, level)) = self.to.compression else {
            return message;
        };
        let (mut packed, level) = (Vec::new(), flate2::Compression::new(level));
        let read = match format {
            Compression::Gzip => GzEncoder::new(&*message, level).read_to_end(&mut packed),
            Compression::Zlib => ZlibEncoder::new(&*message, level).read_to_end(&mut packed),
        };
        read.map_or(message, |_| packed)
    }
}

/// Returns the datagrams of a message that fits into [`CHUNKS_MAX`].
fn chunks(message: Vec<u8>) -> Vec<Vec<u8>> {
    if message.len() <= CHUNK {
        return vec![message];
    }
    let id = swarm_proto::id::random_id();
    let id = &id.as_bytes()[id.len() - 8..];
    let parts = message.chunks(message.len().div_ceil(CHUNKS_MAX).max(CHUNK));
    let count = parts.len() as u8;
    let chunk = |(number, part)| [&[0x1e, 0x0f], id, &[number, count], part].concat();
    (0..).zip(parts).map(chunk).collect()
}
