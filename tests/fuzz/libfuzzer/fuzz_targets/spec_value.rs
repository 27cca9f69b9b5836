#![no_main]
include!("../target.rs");
target!(spec_value);
