//! Finds and executes the command, as `execvp` does.

use core::ffi::CStr;

use crate::errno::Errno;
use crate::strings::Strings;
use crate::sys;

const DEFAULT_PATH: &[u8] = b"/bin:/usr/bin";
const SHELL: &CStr = c"/bin/sh";
/// The kernel's limit for a path in bytes, with its final NUL.
const PATH_MAX: usize = 4096;

/// Executes `command`, which is looked up in `PATH` unless it contains a slash. A file of unknown
/// format is run as a shell script. Returns only on failure.
pub fn search_and_execute(command: Strings, env: &Strings) -> Errno {
    let name = command.first().unwrap_or_default();
    let directories = if name.contains(&b'/') {
        b""
    } else {
        env.variable("PATH").unwrap_or(DEFAULT_PATH)
    };
    let mut failure = Errno::ENOENT;
    if name.is_empty() {
        return failure;
    }
    let mut buffer = [0; PATH_MAX];
    for directory in directories.split(|byte| *byte == b':') {
        let Some(path) = join(&mut buffer, directory, name) else {
            return Errno::ENAMETOOLONG;
        };
        match sys::execve(path, command.as_ptr(), env.as_ptr()) {
            Errno::ENOEXEC => {
                let args = command.with_first_replaced([SHELL, path]);
                return sys::execve(SHELL, args, env.as_ptr());
            }
            // A later directory may have the program. If not, a denied one is the better reason.
            errno @ (Errno::ENOENT | Errno::ENOTDIR | Errno::EACCES) => {
                if failure != Errno::EACCES {
                    failure = errno;
                }
            }
            errno => return errno,
        }
    }
    failure
}

/// Writes the path of `name` in `directory` to `buffer`; `None` if it does not fit. An empty
/// `directory` is the current one.
fn join<'a>(buffer: &'a mut [u8], directory: &[u8], name: &[u8]) -> Option<&'a CStr> {
    let separator: &[u8] = if directory.is_empty() { b"" } else { b"/" };
    let mut length = 0;
    for part in [directory, separator, name, b"\0"] {
        let end = length + part.len();
        buffer.get_mut(length..end)?.copy_from_slice(part);
        length = end;
    }
    CStr::from_bytes_until_nul(buffer).ok()
}
