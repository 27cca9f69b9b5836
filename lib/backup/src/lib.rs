//! What the CLI and the managers' schedule share to write and read backups of volumes.
//!
//! A volume's node produces an unencrypted archive (`swarm-archive`). The receiver encrypts it
//! ([`encryption`]) and stores it ([`file`](mod@file)), on its own or in a directory of backups
//! ([`directory`]). [`selection`] decides which volumes such a directory covers, and
//! [`terms`] are the conditions on which each is requested.

pub mod directory;
pub mod encryption;
pub mod file;
pub mod selection;
pub mod terms;
pub mod turns;
