#![no_main]
include!("../target.rs");
target!(s3_address);
