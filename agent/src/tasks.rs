//! The lifecycle of this node's tasks: state machine, driver and supervisor.

pub(crate) mod binding;
pub(crate) mod driver;
pub(crate) mod failures;
pub(crate) mod fair_lock;
pub(crate) mod fence;
pub(crate) mod first_write;
pub(crate) mod health;
pub(crate) mod image_volumes;
pub(crate) mod lookup;
pub mod machine;
mod mount_facts;
mod recovery;
mod restart;
pub mod spec;
pub(crate) mod status_cache;
pub(crate) mod supervisor;
mod waiting;
pub(crate) mod warnings;
pub(crate) mod writers;
