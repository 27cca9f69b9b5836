//! Makes a directory on one node equal to a directory on another, over one byte stream.
//!
//! One node calls [`send`] and the other [`receive`]; one call is one *pass*. [`Mode::Live`] passes
//! copy a tree that is in use, so that the [`Mode::Final`] pass has little left to do. Passes may
//! follow one another on one stream. After an error the caller must close the stream, which ends
//! the peer's call; a pass on a new stream resumes the copy. All calls block, and have no timeouts
//! of their own.
//!
//! Within one node, [`copy()`] runs both sides of a pass, and [`clone_tree`] copies with reflinks.
//! [`send_copy`] sends such a copy in place of its original.
//!
//! # Protocol
//!
//! A frame is a 32-bit length and a `postcard` value. Either side can send a failure in place of
//! any message.
//!
//! | Step | Sender | Receiver |
//! |---|---|---|
//! | 1 | Version, mode, disk usage | Checks the free space; returns the key for all hashes |
//! | 2 | Every entry of the tree | Creates, links and deletes names; lists the files that may differ |
//! | 3 | The blocks that differ, and each file's metadata | Requests those files with the hashes of its blocks, without waiting for responses |
//! | 4 | In a final pass, the digest of the tree | Syncs; compares the digest with its own; returns the totals |
//!
//! The sender keeps no state. The receiver keeps an index on disk, which maps the source's inodes
//! to their copies. It makes hard links and renames cheap, and memory use independent of the tree.
//!
//! # Verification
//!
//! Both sides compute a running digest of a file's blocks, which is compared before each write and
//! at the end of the file. Later passes skip the file only while both the source (see `stamp.rs`)
//! and the copy provably stay unchanged. A final pass then walks both trees again, and compares a
//! digest of all names, hard links, sizes and metadata.
//!
//! # What is copied
//!
//! All file types, owners, modes, access and modification times, extended attributes (which include
//! ACLs and capabilities), hard links and holes. SELinux labels, inode flags (`chattr`) and space
//! that was reserved but never written are not. Both sides need root for files of other users.
//! [`swarm_sys::metadata`] has the rule for attributes that the receiver cannot store.

mod blocks;
mod control;
mod digest;
mod error;
mod file_system;
mod frame;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod hash;
mod local;
mod origins;
mod receive;
mod reflink;
mod rounds;
mod scratch;
mod send;
mod stamp;
mod table;
#[cfg(test)]
mod tests;
mod tree;
mod usage;
mod wire;

pub use control::Control;
pub use error::Error;
pub use file_system::FileSystem;
pub use local::copy;
pub use origins::Origins;
pub use receive::{compact, receive};
pub use reflink::{can_clone, clone_tree};
pub use rounds::has_caught_up;
pub use send::{send, send_copy};
pub use usage::{Usage, measure};
pub use wire::{Lifetime, Mode, Pass};
