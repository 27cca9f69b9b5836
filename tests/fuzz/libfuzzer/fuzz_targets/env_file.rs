#![no_main]
include!("../target.rs");
target!(env_file);
