#![no_main]
include!("../target.rs");
target!(backup_file_name);
