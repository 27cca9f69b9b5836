//! The loops that connect this node's volumes to the cluster.
//!
//! `reconciler` follows the node's volume assignments, and `plan` holds its decisions. For each
//! move, it runs the loop of the `source` or of the `target`. Those reach a volume's data only
//! through [`Transfer`]. See `docs/internals/volume-transfer.md`.
//!
//! `standby` keeps copies on other nodes, `promotions` makes volumes of this node's copies, and
//! `report` tells the managers which volumes the node has.

mod attempt;
mod directories;
mod disk_transfer;
mod link;
mod managers;
mod move_error;
pub(crate) mod mover;
mod plan;
mod port;
mod promotions;
mod receiver;
mod reconciler;
pub(crate) mod report;
mod source;
mod standby;
mod target;
#[cfg(test)]
mod tests;
mod transfer;
mod wire;

pub use mover::MoveConfig;
pub use standby::{NoCapture, Snapshots, StandbyStore, StandbyTrees};
pub use transfer::{Capacity, Mode, Pass, Progress, Transfer, TransferError};
