//! Tests of the Compose loader as a whole.

mod errors;
pub(crate) mod load;
mod reading;
mod stack_keys;
