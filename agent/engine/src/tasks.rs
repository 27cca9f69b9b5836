//! Engine support for service tasks. The agent runs the tasks; the engine lists their containers,
//! emits their events and provides their volumes.

pub mod expanded;
mod migrations;
mod retention;
pub mod spec;
pub mod view;
mod volume_store;
pub mod volumes;
