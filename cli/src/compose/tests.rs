//! Tests of the Compose loader as a whole.

mod errors;
mod load;
