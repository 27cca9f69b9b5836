//! Text for terminals and logs: escaping of control characters, and spelling suggestions.

mod escape;
pub mod spelling;

pub use escape::{LogWriter, escape, escape_keeping_layout, is_control};
