#![no_main]
include!("../target.rs");
target!(tunnel_signal);
