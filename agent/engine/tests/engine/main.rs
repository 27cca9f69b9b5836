//! Tests of the engine with real processes and mounts. Needs root.

#![allow(clippy::disallowed_methods, reason = "tests may panic")]

mod containers;
#[path = "../../../runtime/tests/kernel/support.rs"]
mod support;
mod volume_plugins;
