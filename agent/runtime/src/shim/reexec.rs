//! The entry point of both shims: dispatches on the first argument, and re-executes the binary from
//! a read-only copy that containers cannot modify.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::record::names;
use super::{container, exec, rootfs};
use crate::watchdog;

/// Runs this process as a shim if it was started as one.
///
/// Every program that uses an `OciRuntime` must call this first in `main`, before starting any
/// thread: `if let Some(code) = reexec() { return code; }`. Handles `shim`, `shim-sealed`,
/// `exec-shim`, `exec-shim-sealed` and `thaw-on-exit` as the first argument, and returns `None` for
/// anything else.
#[must_use]
pub fn reexec() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    let word = args.next()?;
    let word = word.to_str()?;
    if word == watchdog::COMMAND {
        return Some(watchdog::run(args.filter_map(|arg| arg.into_string().ok())));
    }
    if !matches!(
        word,
        "shim" | "shim-sealed" | "exec-shim" | "exec-shim-sealed"
    ) {
        return None;
    }
    let (Some(dir), Some(run_dir), None) = (args.next(), args.next(), args.next()) else {
        eprintln!("{word} is an internal command and must be started by the agent");
        return Some(ExitCode::from(2));
    };
    let (dir, run_dir) = (PathBuf::from(dir), PathBuf::from(run_dir));
    Some(match word {
        "shim-sealed" => container::run(&dir),
        "exec-shim-sealed" => exec::run(&dir),
        _ => {
            let shared = match word {
                "shim" => rootfs::copy_shared(&dir),
                _ => Ok(Vec::new()),
            };
            let shared = match shared {
                Ok(shared) => shared,
                Err(reason) => {
                    println!("invalid {reason}");
                    return Some(ExitCode::FAILURE);
                }
            };
            // `seal` re-executes this binary and returns only on failure.
            let reason = seal(&format!("{word}-sealed"), &dir, &run_dir, &shared);
            let reason = format!("cannot start {word}: {reason}");
            match word {
                "exec-shim" => exec::refuse(&reason),
                _ => eprintln!("{reason}"),
            }
            ExitCode::FAILURE
        }
    })
}

/// Re-executes this binary from a read-only mount in a private mount namespace, and attaches the
/// cloned bind mounts in `shared` there. Without the read-only mount, a container could overwrite
/// the binary through `/proc/PID/exe` of a process that enters it. Returns only on failure, with
/// the reason.
fn seal(word: &str, dir: &Path, run_dir: &Path, shared: &[(OwnedFd, PathBuf)]) -> String {
    use std::os::unix::process::CommandExt;
    let private = || -> io::Result<PathBuf> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
        for (tree, place) in shared {
            rootfs::put(tree, place)?;
        }
        Ok(run_dir.join(names::EXE))
    };
    let read_only = |target: &Path| -> io::Result<()> {
        use std::os::unix::fs::MetadataExt;
        // Bind-mount the binary by its real path. `/proc/self/exe` refers to a mount in the
        // previous mount namespace, which the kernel does not allow as a bind source in the new
        // one.
        let path = fs::read_link("/proc/self/exe")?;
        let (own, there) = (fs::metadata("/proc/self/exe")?, fs::metadata(&path)?);
        if (own.dev(), own.ino()) != (there.dev(), there.ino()) {
            return Err(io::Error::other("the swarmd binary was replaced on disk"));
        }
        File::create(target)?;
        let none = None::<&str>;
        mount(Some(&path), target, none, MsFlags::MS_BIND, none)?;
        let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        Ok(mount(none, target, none, flags, none)?)
    };
    let target = match private() {
        Ok(target) => target,
        Err(err) => return format!("cannot create mount namespace: {err}"),
    };
    let (program, _keep) = match read_only(&target) {
        Ok(()) => (target, None),
        // Fall back to an in-memory copy, because a binary that was replaced on disk has no path
        // and cannot be bind-mounted.
        Err(_) => match sealed_copy() {
            Ok(file) => (
                PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd())),
                Some(file),
            ),
            Err(err) => return format!("cannot copy the swarmd binary into memory: {err}"),
        },
    };
    let err = std::process::Command::new(program)
        .arg(word)
        .arg(dir)
        .arg(run_dir)
        .exec();
    format!("execute: {err}")
}

/// Copies this binary into a sealed, immutable memfd.
fn sealed_copy() -> io::Result<File> {
    use nix::fcntl::{FcntlArg, SealFlag, fcntl};
    use nix::sys::memfd::{MFdFlags, memfd_create};
    let memory = memfd_create(c"shim", MFdFlags::MFD_ALLOW_SEALING | MFdFlags::MFD_CLOEXEC)?;
    let mut memory = File::from(memory);
    io::copy(&mut File::open("/proc/self/exe")?, &mut memory)?;
    let seals = SealFlag::F_SEAL_WRITE
        | SealFlag::F_SEAL_GROW
        | SealFlag::F_SEAL_SHRINK
        | SealFlag::F_SEAL_SEAL;
    fcntl(&memory, FcntlArg::F_ADD_SEALS(seals))?;
    Ok(memory)
}
