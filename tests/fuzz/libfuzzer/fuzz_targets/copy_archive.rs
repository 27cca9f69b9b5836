#![no_main]
include!("../target.rs");
target!(copy_archive);
