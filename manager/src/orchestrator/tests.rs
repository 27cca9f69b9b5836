//! Tests that span the files of this module.

mod dependencies;
mod job;
mod moves;
mod outages;
mod rollback;
mod rules;
mod updater;
