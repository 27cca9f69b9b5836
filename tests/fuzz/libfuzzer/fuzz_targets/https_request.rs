#![no_main]
include!("../target.rs");
target!(https_request);
