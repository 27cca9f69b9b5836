#![no_main]
include!("../target.rs");
target!(backup_manifest);
