//! Tests of the Compose loader as a whole.

mod builds;
mod errors;
mod load;
mod reading;
mod stack_keys;
