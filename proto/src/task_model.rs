//! What a task is, derived from its stored fields: its [`Kind`], its [`Phase`] in a replacement,
//! its [`Share`] of the traffic, and whether it [serves](is_serving). Pure.
//!
//! Apart from the feature levels, no other module reads or writes the fields `stranded`, `sidelined`,
//! `stands_in_for`, `defers` and `relief`. The order of the observed states is in [`crate::task_state`].

mod phase;
mod serving;
mod share;
mod wanted;

pub use self::phase::{Phase, TRANSITIONS, may_follow};
pub use self::serving::{PORT_WAIT_MAX, Port, is_serving};
pub use self::share::Share;
pub use self::wanted::{is_live, is_wanted};
use crate::v1::Task;

/// What a task runs for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It fills a numbered slot of a replicated service.
    Replica,
    /// It is a global service's task on one node.
    Global,
    /// It belongs to a run of a job.
    Job,
    /// It runs a hook or a user's command, and occupies no slot.
    OneOff,
    /// It attaches a standalone container to an overlay network.
    Attachment,
}

impl Task {
    /// Returns what the task runs for.
    #[must_use]
    pub fn kind(&self) -> Kind {
        if self.is_one_off() {
            Kind::OneOff
        } else if self.run > 0 {
            Kind::Job
        } else if self.slot > 0 {
            Kind::Replica
        } else if self.service_id.is_empty() {
            Kind::Attachment
        } else {
            Kind::Global
        }
    }
}

/// Whether its service counts on the task: it is wanted, and not stranded on a down node.
#[must_use]
pub fn is_counted(task: &Task) -> bool {
    is_wanted(task) && !task.phase().is_stranded()
}

/// Whether the task [is counted](is_counted) and has not ended.
#[must_use]
pub fn fills_slot(task: &Task) -> bool {
    is_counted(task) && is_live(task)
}
