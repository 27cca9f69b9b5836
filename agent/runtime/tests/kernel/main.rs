//! Tests of the runtime with a real kernel, images and registry. Needs root.

#![allow(clippy::disallowed_methods, reason = "tests may panic")]

mod confinement;
mod image_service;
mod images;
mod init;
mod reservations;
mod runtime;
mod standalone_runtime;
mod support;
mod timeouts_and_logs;
mod unusual_images;
