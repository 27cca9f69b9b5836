//! Restricts a container's device access on hosts with only cgroup v2.
//!
//! In cgroup v2, an eBPF program attached to the cgroup controls device access, and libcontainer
//! attaches one only if it is built with libbpf. Without such a program, a container could create a
//! node for the host's disk and read it. `crun` and `runc` handle this themselves, as libcontainer
//! does for cgroup v1. This module uses only the kernel's BPF interface.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType};
use swarm_sys::bpf;
use swarm_sys::bpf::{Register, instruction};

/// Restricts the cgroup at the directory `group` to the devices that `rules` allow.
pub(crate) fn restrict(group: &Path, rules: &[LinuxDeviceCgroup]) -> io::Result<()> {
    attach(group, &program(rules))
}

// The eBPF registers for the fields of a device access. Register 1 holds the context pointer.
const KIND: Register = 2;
const ACCESS: Register = 3;
const MAJOR: Register = 4;
const MINOR: Register = 5;

fn load(to: Register, offset: i16) -> u64 {
    instruction(0x61, to, 1, offset, 0)
}

fn copy(to: Register, from: Register) -> u64 {
    instruction(0xbc, to, from, 0, 0)
}

fn and(to: Register, value: i32) -> u64 {
    instruction(0x54, to, 0, 0, value)
}

/// Emits a jump over `count` instructions unless `register` equals `value`.
fn skip_unless(register: Register, value: i32, count: i16) -> u64 {
    instruction(0x55, register, 0, count, value)
}

fn verdict(allow: bool) -> [u64; 2] {
    [
        instruction(0xb4, 0, 0, 0, i32::from(allow)),
        instruction(0x95, 0, 0, 0, 0),
    ]
}

/// Compiles `rules` to eBPF. The last rule that matches the device and access type decides; the
/// default is to deny.
fn program(rules: &[LinuxDeviceCgroup]) -> Vec<u64> {
    // struct bpf_cgroup_dev_ctx: access and device type packed in one word, then major and minor.
    let mut program = vec![
        load(KIND, 0),
        copy(ACCESS, KIND),
        and(KIND, 0xffff),
        instruction(0x74, ACCESS, 0, 0, 16),
        load(MAJOR, 4),
        load(MINOR, 8),
    ];
    for rule in rules.iter().rev() {
        let kind = match rule.typ() {
            Some(LinuxDeviceType::B) => Some(1),
            Some(LinuxDeviceType::C | LinuxDeviceType::U) => Some(2),
            _ => None,
        };
        let access = rule.access().as_deref().unwrap_or("rwm");
        let bits = [('m', 1), ('r', 2), ('w', 4)];
        let bits = bits.iter().filter(|(letter, _)| access.contains(*letter));
        let bits: i32 = bits.map(|(_, bit)| bit).sum();
        // A missing or negative major or minor number is a wildcard.
        let number = |wanted: Option<i64>| i32::try_from(wanted?).ok().filter(|it| *it >= 0);
        let equal: Vec<(Register, i32)> = [
            (KIND, kind),
            (MAJOR, number(rule.major())),
            (MINOR, number(rule.minor())),
        ]
        .into_iter()
        .filter_map(|(register, value)| Some((register, value?)))
        .collect();
        // If the device's type, major or minor number differs, jump to the next rule. The jump
        // skips the remaining comparisons and the five instructions that check the access and
        // return.
        for (number, (register, value)) in equal.iter().enumerate() {
            let rest = (equal.len() - 1 - number) as i16;
            program.push(skip_unless(*register, *value, rest + 5));
        }
        program.push(copy(1, ACCESS));
        if rule.allow() {
            // An allow rule matches only if it lists all requested access bits (read, write,
            // mknod). A deny rule matches if it lists any of them.
            program.extend([and(1, !bits), skip_unless(1, 0, 2)])
        } else {
            program.extend([and(1, bits), instruction(0x15, 1, 0, 2, 0)])
        }
        program.extend(verdict(rule.allow()));
    }
    program.extend(verdict(false));
    program
}

const PROG_ATTACH: i32 = 8;
const TYPE_CGROUP_DEVICE: u32 = 15;
const ATTACH_CGROUP_DEVICE: u32 = 6;
/// The attach flag that lets this program coexist with others, such as systemd's. A device access
/// is allowed only if every attached program allows it.
const ALLOW_MULTI: u32 = 2;

/// The prefix of the kernel's `union bpf_attr` for [`PROG_ATTACH`].
#[repr(C)]
struct Attach {
    target: u32,
    program: u32,
    kind: u32,
    flags: u32,
}

fn attach(group: &Path, program: &[u64]) -> io::Result<()> {
    let group = File::open(group)?;
    let loaded = bpf::load(TYPE_CGROUP_DEVICE, program)?;
    // Once attached, the program lives as long as the cgroup.
    bpf::call(
        PROG_ATTACH,
        &Attach {
            target: group.as_raw_fd() as u32,
            program: loaded.as_raw_fd() as u32,
            kind: ATTACH_CGROUP_DEVICE,
            flags: ALLOW_MULTI,
        },
    )
    .map(drop)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// A temporary cgroup in the v2 hierarchy, wherever that is mounted.
    struct Group(std::path::PathBuf);

    impl Group {
        fn new() -> Self {
            let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
            let mount = mounts.lines().find(|line| line.contains(" cgroup2 "));
            let mount = mount.expect("this test needs a unified cgroup hierarchy");
            let point = Path::new(mount.split(' ').nth(1).unwrap());
            let dir = point.join(format!("swarm-test-{:016x}", rand::random::<u64>()));
            std::fs::create_dir(&dir).unwrap();
            Self(dir)
        }
    }

    impl Drop for Group {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir(&self.0);
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_process_opens_what_is_allowed_and_nothing_else() {
        let group = Group::new();
        let rules = serde_json::json!([
            { "allow": false, "access": "rwm" },
            { "allow": true, "type": "b", "access": "m" },
            { "allow": true, "type": "c", "major": 1, "minor": 3, "access": "rwm" },
            { "allow": true, "type": "c", "major": 1, "minor": 5, "access": "r" },
            { "allow": true, "type": "c", "major": 5, "access": "rwm" },
            { "allow": true, "type": "c", "major": 1, "minor": 8 },
            { "allow": false, "type": "c", "major": 1, "minor": 8, "access": "w" },
        ]);
        let rules: Vec<LinuxDeviceCgroup> = serde_json::from_value(rules).unwrap();
        restrict(&group.0, &rules).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let script = r#"
            echo $$ > "$0/cgroup.procs" && cd "$1" || exit
            may() { if ("$@") 2>/dev/null >&2; then echo yes; else echo no; fi; }
            may sh -c ': < /dev/null'; may sh -c ': > /dev/null'
            may sh -c ': < /dev/zero'; may sh -c ': > /dev/zero'
            may sh -c ': < /dev/random'; may sh -c ': > /dev/random'
            may sh -c ': < /dev/urandom'
            may mknod disk b 7 0; may mknod memory c 1 1; may sh -c ': < disk'
        "#;
        let mut shell = Command::new("sh");
        let output = shell.arg("-c").arg(script).arg(&group.0).arg(dir.path());
        let output = output.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        let words: Vec<&str> = text.split_whitespace().collect();
        assert_eq!(
            words,
            [
                "yes", "yes", "yes", "no", "yes", "no", "no", "yes", "no", "no"
            ],
            "{output:?}"
        );
    }
}
