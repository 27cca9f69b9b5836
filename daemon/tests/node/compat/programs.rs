//! The installed programs: how they are linked, and the helper commands of earlier releases.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

const SWARMD: &str = env!("CARGO_BIN_EXE_swarmd");

#[test]
fn swarmd_is_position_independent() {
    const E_TYPE_OFFSET: u64 = 16;
    let mut kind = [0; 2];
    let file = File::open(SWARMD).unwrap();
    file.read_exact_at(&mut kind, E_TYPE_OFFSET).unwrap();
    assert_eq!(u16::from_ne_bytes(kind), libc::ET_DYN);
}

/// A running swarmd of an earlier release starts its shims from the file that has replaced it.
#[test]
fn swarmd_runs_as_the_shim_of_an_earlier_release() {
    let args = ["shim", "/nonexistent", "/nonexistent"];
    let output = Command::new(SWARMD).args(args).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.starts_with("error "), "{output:?}");
}
