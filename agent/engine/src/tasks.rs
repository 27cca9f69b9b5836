//! The engine's side of tasks. The agent runs them; the engine lists their containers, emits their
//! events and provides their volumes.

pub mod expanded;
pub mod spec;
pub mod view;
mod volume_store;
pub mod volumes;
