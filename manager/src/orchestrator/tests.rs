//! Tests that span the files of this module.

mod dependencies;
mod handover;
mod job;
mod moves;
mod one_off;
mod outages;
mod paused;
mod rollback;
mod rules;
mod updater;
