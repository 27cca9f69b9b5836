//! Tests of the Compose loader as a whole.

mod errors;
pub(crate) mod load;
mod stack_keys;
