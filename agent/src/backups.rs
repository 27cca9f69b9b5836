//! Backup and restore of volumes: the `VolumeBackups` service of every node, and the managers'
//! schedule.
//!
//! A node sends and receives unencrypted archives; the CLI or the scheduling manager holds the key.
//! For a backup, `export` reads the volume while `quiesce` keeps its containers from writing, and
//! buffers in a `spool` what the client is too slow to take. `import` restores an archive.

mod export;
mod import;
pub(crate) mod local;
mod manifest;
mod plan;
mod quiesce;
mod remote;
pub(crate) mod schedule;
mod service;
mod spool;

pub use self::local::LocalVolumes;
pub use self::quiesce::Interrupted;
pub use self::service::server;
