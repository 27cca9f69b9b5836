//! Tests of the image store against registries.

#![allow(clippy::disallowed_methods, reason = "tests may panic")]

mod identity;
mod registries;
