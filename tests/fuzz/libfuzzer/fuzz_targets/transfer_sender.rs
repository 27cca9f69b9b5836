#![no_main]
include!("../target.rs");
target!(transfer_sender);
