//! The installed programs: how they are linked, and how they tell their feature level.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use swarm_proto::level::{LEVEL, MARKER};

const SWARMD: &str = env!("CARGO_BIN_EXE_swarmd");

#[test]
fn swarmd_is_position_independent() {
    const E_TYPE_OFFSET: u64 = 16;
    let mut kind = [0; 2];
    let file = File::open(SWARMD).unwrap();
    file.read_exact_at(&mut kind, E_TYPE_OFFSET).unwrap();
    assert_eq!(u16::from_ne_bytes(kind), libc::ET_DYN);
}

#[test]
fn swarmd_contains_its_feature_level_once() {
    let marked = format!("{MARKER}{LEVEL}\n");
    let bytes = std::fs::read(SWARMD).unwrap();
    let places = bytes.windows(marked.len());
    assert_eq!(places.filter(|it| *it == marked.as_bytes()).count(), 1);
    let output = Command::new(SWARMD)
        .arg("--feature-level")
        .output()
        .unwrap();
    assert_eq!(output.stdout, format!("{LEVEL}\n").as_bytes());
}
