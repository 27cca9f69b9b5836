//! How `docker stack deploy` reads a stack, where it differs from Compose.
//!
//! The loader keeps Compose's reading and warns about each difference, so that a user who takes
//! over a stack sees which values change. It uses Docker's reading only for input that Compose
//! rejects. Warnings name keys and variables but never their values, which may be secrets.

pub mod cast;
pub mod interpolate;
pub mod merge;
