//! Length-prefixed values, for the stream and for the receiver's scratch files.

use std::io::{self, Read};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum length of a frame. It fits the longest path together with the largest metadata.
const FRAME_MAX: usize = 640 << 10;

/// Appends a frame to `buffer`.
pub fn encode(value: &impl Serialize, buffer: &mut Vec<u8>) {
    let start = buffer.len();
    buffer.extend([0; 4]);
    postcard::to_extend(value, buffer).expect("plain data can be serialised");
    let len = (buffer.len() - start - 4) as u32;
    buffer[start..start + 4].copy_from_slice(&len.to_le_bytes());
}

/// Reads exactly one frame, using `buffer`. Returns `None` if it is too long or malformed.
pub fn read<T: DeserializeOwned>(
    from: &mut impl Read,
    buffer: &mut Vec<u8>,
) -> io::Result<Option<T>> {
    let mut len = [0; 4];
    from.read_exact(&mut len)?;
    let len = u32::from_le_bytes(len) as usize;
    if len > FRAME_MAX {
        return Ok(None);
    }
    buffer.resize(len, 0);
    from.read_exact(buffer)?;
    Ok(postcard::from_bytes(buffer).ok())
}
