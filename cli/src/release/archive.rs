//! Reads the programs in an archive of `deploy/archive`. All functions block.

use std::io::{self, Read};
use std::path::Path;

use flate2::read::GzDecoder;

/// Maximum size of an archive, and of a program in it, in bytes.
pub const BYTES_MAX: u64 = 1 << 30;
/// The values of `e_machine` in an ELF header, each with the kernel's name for it.
const MACHINES: [(u16, &str); 2] = [(62, "x86_64"), (183, "aarch64")];

/// Calls `read` with the program `name`. Returns `None` if the archive lacks it.
fn with_program<T>(
    archive: impl Read,
    name: &str,
    read: impl FnOnce(&mut dyn Read) -> io::Result<T>,
) -> io::Result<Option<T>> {
    let mut archive = tar::Archive::new(GzDecoder::new(archive));
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        if path.strip_prefix(".").unwrap_or(&path) == Path::new("bin").join(name) {
            if entry.size() > BYTES_MAX {
                return Err(io::Error::other(format!(
                    "its {name} exceeds the limit of {} MiB",
                    BYTES_MAX >> 20
                )));
            }
            return read(&mut entry).map(Some);
        }
    }
    Ok(None)
}

/// Returns the contents of the program `name`, if the archive has it.
pub fn program(archive: impl Read, name: &str) -> io::Result<Option<Vec<u8>>> {
    let mut contents = Vec::new();
    let found = with_program(archive, name, |file| file.read_to_end(&mut contents))?;
    Ok(found.map(|_| contents))
}

/// Returns the architecture of the swarmd in an archive.
pub fn architecture(archive: impl Read) -> io::Result<&'static str> {
    let mut header = [0; 20];
    with_program(archive, "swarmd", |file| file.read_exact(&mut header))?
        .ok_or_else(|| io::Error::other("it has no bin/swarmd; make one with deploy/archive"))?;
    let machine = u16::from_le_bytes([header[18], header[19]]);
    let known = MACHINES.iter().find(|(number, _)| *number == machine);
    known
        .map(|it| it.1)
        .ok_or_else(|| io::Error::other("its swarmd is for an unsupported architecture"))
}
