//! Reads PEM certificates and keys.
//!
//! The errors of PEM libraries quote their input, which may be a private key. `clippy.toml`
//! therefore forbids calling them elsewhere, and [`PemError`] has no field that could hold content.

mod file;
mod parse;

pub use file::{FileError, read_file};
pub use parse::{PemError, certificates, normalized, private_key, roots};
