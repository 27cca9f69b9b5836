//! Backup and restore of volumes on their node.
//!
//! A node sends and receives unencrypted archives; the CLI or the scheduling manager holds the key.
//! For a backup, `export` completes a `snapshot` while `quiesce` keeps the containers from writing,
//! and then reads that. Without a snapshot it reads the volume itself meanwhile, and buffers in a
//! `spool` what the client is too slow to take. `import` restores an archive. `capture` takes
//! the snapshots for a round of a standby.

pub(crate) mod capture;
pub mod export;
pub mod import;
mod interruptible;
pub(crate) mod local;
mod manifest;
mod plan;
mod quiesce;
pub(crate) mod snapshot;
mod spool;

pub use self::interruptible::Interruptible;
pub use self::local::LocalVolumes;
pub use self::quiesce::Interrupted;
