//! The journald log driver. Uses the native protocol, with one datagram per entry and Docker's
//! field names.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};
use tokio::io::Interest;
use tokio::net::UnixDatagram;

use super::{LogMetadata, SendError, is_partial, text};
use crate::LogLine;
use crate::logs::metadata::JOURNAL;

/// Maximum size of an entry in a datagram, which must fit into the default socket buffer.
const DATAGRAM_MAX: usize = 128 << 10;

pub(super) struct Journal {
    pub path: PathBuf,
    pub socket: Option<UnixDatagram>,
}

impl Default for Journal {
    fn default() -> Self {
        Self {
            path: JOURNAL.into(),
            socket: None,
        }
    }
}

impl Journal {
    pub async fn send(
        &mut self,
        metadata: &LogMetadata,
        lines: &[LogLine],
        done: &mut usize,
    ) -> Result<(), SendError> {
        let socket = match &mut self.socket {
            Some(socket) => socket,
            none => none.insert(UnixDatagram::unbound()?),
        };
        let common = common(metadata);
        while let Some(line) = lines.get(*done) {
            // Address each datagram by path instead of connecting, because journald creates a new
            // socket when it restarts.
            let entry = entry(&common, line);
            let result = match entry.len() {
                ..=DATAGRAM_MAX => socket.send_to(&entry, &self.path).await.map(drop),
                _ => send_as_file(socket, &entry, &self.path).await,
            };
            result.map_err(|err| SendError::Unavailable(at(&self.path, &err)))?;
            *done += 1;
        }
        Ok(())
    }
}

/// Sends an entry in a sealed memory file, as journald takes large ones.
async fn send_as_file(socket: &UnixDatagram, entry: &[u8], path: &Path) -> io::Result<()> {
    let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    let mut file = File::from(memfd_create(c"journal-entry", flags)?);
    file.write_all(entry)?;
    let seals = SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_WRITE;
    fcntl(&file, FcntlArg::F_ADD_SEALS(seals | SealFlag::F_SEAL_SEAL))?;
    let (files, to) = ([file.as_raw_fd()], UnixAddr::new(path)?);
    let send = || {
        let rights = [ControlMessage::ScmRights(&files)];
        Ok(sendmsg(
            socket.as_raw_fd(),
            &[],
            &rights,
            MsgFlags::empty(),
            Some(&to),
        )?)
    };
    socket.async_io(Interest::WRITABLE, send).await.map(drop)
}

pub(super) fn at(path: &Path, err: &std::io::Error) -> String {
    format!("{}: {err}", path.display())
}

/// Encodes the fields common to all entries of a container.
fn common(metadata: &LogMetadata) -> Vec<u8> {
    let mut entry = Vec::new();
    for (name, value) in [
        ("CONTAINER_ID", metadata.short_id()),
        ("CONTAINER_ID_FULL", &metadata.id),
        ("CONTAINER_NAME", &metadata.name),
        ("CONTAINER_TAG", &metadata.tag),
        ("IMAGE_NAME", &metadata.image),
        ("SYSLOG_IDENTIFIER", &metadata.tag),
    ] {
        field(&mut entry, name, value.as_bytes());
    }
    for (name, value) in &metadata.fields {
        // Field names allow only A-Z, digits and underscores, and a leading underscore is reserved
        // for journald.
        let name = name.to_ascii_uppercase();
        let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let name = name.trim_start_matches(|c: char| !c.is_ascii_uppercase());
        if !name.is_empty() {
            field(&mut entry, &name[..name.len().min(64)], value.as_bytes());
        }
    }
    entry
}

fn entry(common: &[u8], line: &LogLine) -> Vec<u8> {
    let mut entry = common.to_vec();
    // Syslog severities: 3 is error, 6 is informational.
    field(
        &mut entry,
        "PRIORITY",
        if line.stderr { b"3" } else { b"6" },
    );
    if let Ok(time) = jiff::Timestamp::from_nanosecond(line.time_nanos) {
        field(&mut entry, "SYSLOG_TIMESTAMP", time.to_string().as_bytes());
    }
    if is_partial(line) {
        field(&mut entry, "CONTAINER_PARTIAL_MESSAGE", b"true");
    }
    field(&mut entry, "MESSAGE", text(line));
    entry
}

/// Appends a field. A value that contains a newline is length-prefixed.
fn field(entry: &mut Vec<u8>, name: &str, value: &[u8]) {
    entry.extend_from_slice(name.as_bytes());
    if value.contains(&b'\n') {
        entry.push(b'\n');
        entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        entry.push(b'=');
    }
    entry.extend_from_slice(value);
    entry.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timestamp_is_in_rfc_3339() {
        let line = LogLine {
            time_nanos: 1_700_000_000_250_000_000,
            stderr: false,
            data: "a\n".into(),
        };
        let expected = "PRIORITY=6\nSYSLOG_TIMESTAMP=2023-11-14T22:13:20.25Z\nMESSAGE=a\n";
        assert_eq!(String::from_utf8_lossy(&entry(&[], &line)), expected);
    }
}
