//! Tests that span the files of this module.

mod deferral;
mod dependencies;
mod evidence;
mod handover;
mod job;
mod members;
mod moves;
mod one_off;
mod outages;
mod paused;
mod restored;
mod rollback;
mod rules;
mod updater;
