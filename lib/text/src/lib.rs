//! Users' text: finding and decoding of files, escaping of control characters, masking of secrets, and spelling
//! suggestions.

mod absence;
mod decoded;
mod escape;
mod lines;
pub mod secrets;
pub mod spelling;

pub use absence::is_absent;
pub use decoded::Decoded;
pub use escape::{LogWriter, escape, escape_keeping_layout, is_control};
pub use lines::{lines, numbered_lines};
