//! Free disk space, in bytes and in inodes.
//!
//! [`Capacity`] measures a file system, and a [`Shortage`] tells users what has run out.
//!
//! Every bulk writer leaves a reserve: it checks [`Room`] before it starts, if it knows its size, and
//! uses a [`Guard`] while it writes. One that retries by itself also uses [`Shortfalls`].
//!
//! Containers and other programs respect no reserve. When they have filled the disk, the node's own
//! small writes use the blocks of [`spare`].

mod capacity;
mod guard;
mod shortage;
mod shortfalls;
pub mod spare;

pub use self::capacity::{Amount, Capacity};
pub use self::guard::{Guard, Guarded, Room};
pub use self::shortage::{Resource, Shortage, is_full};
pub use self::shortfalls::Shortfalls;
