//! What the CLI, the managers' schedule and the nodes share to write and read backups.
//!
//! A volume's node produces an unencrypted archive (`swarm-archive`), which starts with a
//! [`manifest`]. [`receive`] encrypts it ([`encryption`]) into a single
//! [`file`](mod@file) or a [`destination`], whose names follow a [`layout`] and show its
//! [`inventory`] and [`ownership`]. [`selection`] decides
//! which volumes a destination gets, and [`terms`] are the conditions on which each is requested.

pub mod destination;
pub mod encryption;
pub mod file;
pub mod inventory;
pub mod layout;
pub mod manifest;
pub mod ownership;
pub mod receive;
pub mod selection;
pub mod terms;
pub mod turns;
mod writer;
