//! Tests of the Compose loader as a whole.

mod builds;
mod errors;
mod load;
mod reading;
mod restrictions;
mod routes;
mod stack_keys;
mod unset;
