//! Brings the kernel in line with the desired state. Each of the three causes of a difference has
//! its own component.
//!
//! | Cause | Part |
//! |---|---|
//! | A network's endpoints, a WireGuard handshake or a path MTU has changed | [`Updater`] |
//! | Another program has changed the host's network | [`Repairer`] |
//! | The process has restarted | [`Adopter`] |

mod adopt;
mod hung;
mod repair;
mod update;

pub use self::adopt::Adopter;
pub use self::repair::Repairer;
pub use self::update::{Targets, Updater};
