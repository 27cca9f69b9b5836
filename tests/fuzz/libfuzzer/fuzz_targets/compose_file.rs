#![no_main]
include!("../target.rs");
target!(compose_file);
