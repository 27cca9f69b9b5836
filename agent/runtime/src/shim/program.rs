//! The executable that shims run from, opened so that no container can modify it.
//!
//! A process that enters a container is a copy of its shim, so the container could otherwise
//! overwrite the executable through `/proc/PID/exe` (CVE-2019-5736).

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};

use super::rootfs::copy_of;

/// The file name of the small shim, which is installed next to `swarmd`.
pub const NAME: &str = "swarm-shim";
/// A hash of the shim's source code. The agent uses a small shim only if both have the same,
/// because a shim from another build could ignore parts of a container's configuration.
pub const ID: &str = env!("SWARM_SHIM_ID");
/// The argument that makes the small shim print its [`ID`].
pub const ID_FLAG: &str = "--id";

/// The programs that can run as a shim.
#[derive(Debug)]
pub(crate) struct Shims {
    /// The small shim, and its modification time when its ID was checked.
    small: Option<(Program, SystemTime)>,
    /// The agent's own binary, which has the same code but needs more memory per container.
    host: Program,
}

impl Shims {
    /// Opens `host`, and the small shim next to it unless that is missing or from another build.
    pub fn open(host: &Path) -> io::Result<Self> {
        let path = host.with_file_name(NAME);
        let small = open_small(&path).inspect_err(|error| {
            tracing::warn!(
                path = %path.display(),
                %error,
                "cannot use swarm-shim, so each container needs more memory; install the swarm-shim of this build next to swarmd"
            );
        });
        Ok(Self {
            small: small.ok(),
            host: Program::open(host)?,
        })
    }

    /// Returns a command that runs the small shim, or else the agent's binary. The small shim is
    /// not used once it has been overwritten in place, which is possible while no container runs.
    pub fn command(&self) -> Command {
        match &self.small {
            Some((small, checked)) if small.modified().ok() == Some(*checked) => small.command(),
            _ => self.host.command(),
        }
    }
}

fn open_small(path: &Path) -> io::Result<(Program, SystemTime)> {
    let program = Program::open(path)?;
    let modified = program.modified()?;
    let printed = program.command().arg(ID_FLAG).output()?.stdout;
    if printed.trim_ascii() == ID.as_bytes() {
        Ok((program, modified))
    } else {
        Err(io::Error::other("it is from another build"))
    }
}

/// An open, read-only executable. Renaming another file over it has no effect on it.
#[derive(Debug)]
pub(super) struct Program(File);

impl Program {
    fn modified(&self) -> io::Result<SystemTime> {
        self.0.metadata()?.modified()
    }

    /// Opens the executable at `path`.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        // Prefer a mount, whose pages the kernel can share with older shims and evict.
        read_only_mount(&file)
            .or_else(|_| sealed_copy(file))
            .map(|fd| Self(fd.into()))
    }

    /// Returns a command that runs the program in `/`, with an empty environment.
    pub fn command(&self) -> Command {
        let (pid, fd) = (std::process::id(), self.0.as_raw_fd());
        let mut command = Command::new(format!("/proc/{pid}/fd/{fd}"));
        command.arg0(NAME).env_clear().current_dir("/");
        command
    }
}

/// Creates a read-only bind mount of `file` that is attached to no mount namespace.
fn read_only_mount(file: &File) -> io::Result<OwnedFd> {
    let mount = copy_of(file.as_raw_fd(), c"", libc::AT_EMPTY_PATH)?;
    let attributes = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_RDONLY,
        attr_clr: 0,
        propagation: 0,
        userns_fd: 0,
    };
    // SAFETY: the path is a valid C string, and `attributes` is readable for the given size.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size_of_val(&attributes),
        )
    };
    nix::Error::result(result)?;
    Ok(mount)
}

/// Copies `file` into an immutable memfd.
fn sealed_copy(mut file: File) -> io::Result<OwnedFd> {
    let memory = memfd_create(NAME, MFdFlags::MFD_ALLOW_SEALING | MFdFlags::MFD_CLOEXEC)?;
    let mut memory = File::from(memory);
    io::copy(&mut file, &mut memory)?;
    let seals = SealFlag::F_SEAL_WRITE
        | SealFlag::F_SEAL_GROW
        | SealFlag::F_SEAL_SHRINK
        | SealFlag::F_SEAL_SEAL;
    fcntl(&memory, FcntlArg::F_ADD_SEALS(seals))?;
    Ok(memory.into())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write as _;

    use super::*;

    /// Installs a script that prints `id` for [`ID_FLAG`], and `name` otherwise. Another process
    /// writes it, so that no child of a concurrent test inherits a descriptor that keeps it busy.
    fn install(path: &Path, id: &str, name: &str) {
        let script = format!("#!/bin/sh\n[ \"$1\" = {ID_FLAG} ] && echo {id} || echo {name}");
        let write = r#"rm -f "$1" && echo "$2" >"$1" && chmod +x "$1""#;
        let mut shell = Command::new("sh");
        shell.args(["-c", write, "sh"]).arg(path).arg(script);
        assert!(shell.status().unwrap().success());
    }

    fn name_of(mut command: Command) -> String {
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    }

    #[test]
    fn the_small_shim_is_used_only_if_it_is_of_the_same_build() {
        let dir = tempfile::tempdir().unwrap();
        let (host, shim) = (dir.path().join("swarmd"), dir.path().join(NAME));
        let selected = || {
            let shims = Shims::open(&host).unwrap();
            name_of(shims.command())
        };
        install(&host, "", "host");
        assert_eq!(selected(), "host\n");
        fs::write(&shim, "truncated").unwrap();
        assert_eq!(selected(), "host\n");
        install(&shim, "other", "small");
        assert_eq!(selected(), "host\n");
        install(&shim, ID, "small");
        assert_eq!(selected(), "small\n");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_shim_that_is_overwritten_in_place_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let (host, shim) = (dir.path().join("swarmd"), dir.path().join(NAME));
        install(&host, "", "host");
        install(&shim, ID, "small");
        let shims = Shims::open(&host).unwrap();
        let mut file = File::create(&shim).unwrap();
        file.write_all(b"#!/bin/sh\necho other").unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        drop(file);
        assert_eq!(name_of(shims.command()), "host\n");
    }

    #[test]
    fn an_open_program_cannot_be_written_and_outlives_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(NAME);
        install(&path, ID, "old");
        let program = Program::open(&path).unwrap();
        install(&path, ID, "new");
        let opened = File::options()
            .write(true)
            .open(program.command().get_program());
        assert!(opened.and_then(|mut file| file.write_all(b"x")).is_err());
        assert_eq!(name_of(program.command()), "old\n");
    }
}
