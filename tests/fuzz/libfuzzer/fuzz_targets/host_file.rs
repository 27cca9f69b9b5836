#![no_main]
include!("../target.rs");
target!(host_file);
