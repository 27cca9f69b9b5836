//! Decides which copy of its data a slot gets, and words the advice. Pure.
//!
//! An [`Inventory`] describes every volume, standby and superseded copy as a `DataCopy`, and a client's
//! catalogue describes its backups in the same way. [`plan`] is the one decision about them: commands
//! carry it out, and [`advice`] recommends it. `docs/reference/which-data.md` has the rules.

mod advice;
mod error;
mod explain;
mod history;
mod inventory;
mod plan;
mod selection;
mod single;
mod standbys;
mod steps;
mod successors;
#[cfg(test)]
mod testing;
mod wording;

pub use self::advice::{advice, last_backup};
pub use self::history::{Unserved, newer_than, unserved};
pub use self::inventory::{Inventory, refers_to_node};
pub use self::plan::plan;
pub use self::standbys::newest_spare;
pub use self::wording::{Wording, slot_names};
