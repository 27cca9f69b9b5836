//! Methods and trait implementations of the generated messages.

mod backends;
mod cluster_image;
mod deployed_image;
mod disk_use;
mod explanation;
mod finding;
mod happening;
mod hop;
mod machine;
mod nested;
mod redaction;
mod restart;
mod revisions;
pub(crate) mod rights;
mod usage;
