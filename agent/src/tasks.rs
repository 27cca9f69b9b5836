//! One task's life on this node: what it is to do, who does it, and who looks after all of them.

pub(crate) mod board;
pub(crate) mod driver;
pub(crate) mod expanded;
pub(crate) mod health;
pub mod machine;
mod recovery;
pub mod spec;
pub(crate) mod supervisor;
pub(crate) mod turn;
