//! Lets the targets in `tests/fuzz` get past the random key of a pass. Built only with the `fuzzing`
//! feature.

use std::path::Path;

use crate::blocks;
use crate::hash::Key;
use crate::receive::index::Index;
use crate::wire::{Lifetime, Pass, Request, Writer};

fn key() -> Key {
    let bytes = Vec::from_iter((0..192_u8).map(|n| n.wrapping_mul(157)));
    postcard::from_bytes(&bytes).expect("any 192 bytes are a key")
}

/// Creates an index with a fixed key, so that the checksums of a recorded stream stay valid.
pub fn fix_key(scratch: &Path) {
    let mut index = Index::open(scratch, 0, Lifetime::Durable).expect("the directory is writable");
    index.key = key();
    index.commit().expect("the directory is writable");
}

/// Returns the stream of a receiver that requests one file, and already has `content` of it.
pub fn request(path: &[u8], inode: u64, content: &[u8]) -> Result<Vec<u8>, crate::Error> {
    let (mut stream, key, path) = (Vec::new(), key(), path.to_vec());
    let mut writer = Writer::new(&mut stream);
    writer.write(&key)?;
    writer.write(&Request::File { path, inode })?;
    for block in blocks::split(0, content, &key) {
        writer.write(&Request::Block(block))?;
    }
    writer.write(&Request::End)?;
    writer.write(&Request::Done)?;
    writer.send(&Pass::default())?;
    Ok(stream)
}
