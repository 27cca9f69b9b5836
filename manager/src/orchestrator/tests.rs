//! Tests that span the files of this module.

mod deferral;
mod dependencies;
mod handover;
mod job;
mod moves;
mod one_off;
mod outages;
mod paused;
mod restored;
mod rollback;
mod rules;
mod updater;
