//! Runs inside a container and records what a process there can see and do, as one `key = value`
//! fact per line. `tests/compare` runs it on several engines and compares the results.
//!
//! It is statically linked, so it runs in an otherwise empty image. It has no Rust `main`, because
//! the standard library would change signal dispositions and stdio before they can be inspected.
#![no_main]

mod act;
mod facts;
mod files;
mod kernel;
mod network;
mod process;
mod streams;
mod syscalls;

use std::ffi::{c_char, c_int};

use facts::Facts;

/// A group of facts: its name on the command line, and the function that collects it.
type Section = (&'static str, fn(&mut Facts));

const SECTIONS: &[Section] = &[
    ("process", process::collect),
    ("limits", process::limits),
    ("env", process::environment),
    ("streams", streams::collect),
    ("mounts", kernel::mounts),
    ("cgroup", kernel::cgroups),
    ("dev", kernel::devices),
    ("proc", kernel::proc),
    ("sys", kernel::sys),
    ("rights", kernel::rights),
    ("syscalls", syscalls::collect),
    ("etc", files::runtime_files),
    ("tree", files::tree),
    ("names", network::dns),
    ("network", network::interfaces),
];

/// The default sections, which are fast and produce little output.
const DEFAULT_SECTIONS: &[&str] = &[
    "process", "limits", "env", "streams", "mounts", "cgroup", "etc",
];

/// The entry point, called by libc.
#[unsafe(no_mangle)]
pub extern "C" fn main(_argc: c_int, _argv: *const *const c_char) -> c_int {
    let args: Vec<String> = std::env::args_os()
        .map(|arg| arg.to_string_lossy().into_owned())
        .collect();
    let mut facts = Facts::new();
    // The command line that resulted from the image's entrypoint and the run flags.
    facts.add("args", format!("{args:?}"));
    // The hostname defaults to the container ID, and also appears in other facts.
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    facts.add("host name", name.trim());
    let mut wanted: Vec<&str> = args.iter().skip(1).map(String::as_str).collect();
    // "then WORD…" names an action to perform after the facts are written.
    let then = match wanted.iter().position(|word| *word == "then") {
        Some(at) => wanted.split_off(at),
        None => Vec::new(),
    };
    if !SECTIONS.iter().any(|(name, _)| wanted.contains(name)) {
        wanted.extend(DEFAULT_SECTIONS);
    }
    for (name, collect) in SECTIONS {
        if wanted.contains(name) {
            collect(&mut facts);
            facts.write();
        }
    }
    facts.write();
    act::act(then.get(1..).unwrap_or_default(), &mut facts)
}
