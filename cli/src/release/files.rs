//! Packs the files that `deploy/install.sh` lists into an archive like that of `deploy/archive`.
//! All functions block.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use tempfile::{NamedTempFile, TempPath};

use crate::completion;

/// The origin of an installed file.
enum Source {
    /// The program of the file's name.
    Program,
    /// A program that swarmd can do without.
    OptionalProgram,
    Text(&'static str),
    /// A directory of compressed manual pages.
    Manual,
    /// The completion script for a shell.
    Completion(&'static str),
}

/// The path of each file below the prefix, with its origin. `build.rs` writes the list.
const FILES: &[(&str, Source)] = include!(concat!(env!("OUT_DIR"), "/installed_files.rs"));

type Archive<'a> = tar::Builder<GzEncoder<&'a File>>;

/// Returns the paths that [`pack_without_programs`] provides, below the prefix.
pub fn paths_without_programs() -> impl Iterator<Item = &'static str> {
    FILES
        .iter()
        .filter(|(_, source)| !matches!(source, Source::Program | Source::OptionalProgram))
        .map(|(path, _)| *path)
}

/// Packs all files, with the program `own` as `swarm` and the other programs from its directory.
pub fn pack(own: &Path) -> io::Result<TempPath> {
    write_archive(Some(own))
}

/// Packs all files but the programs.
pub fn pack_without_programs() -> io::Result<TempPath> {
    write_archive(None)
}

fn write_archive(own: Option<&Path>) -> io::Result<TempPath> {
    let file = NamedTempFile::new()?;
    let mut archive = tar::Builder::new(GzEncoder::new(file.as_file(), Compression::fast()));
    archive.mode(tar::HeaderMode::Deterministic);
    for (path, source) in FILES {
        let path = Path::new(path);
        match source {
            Source::Program | Source::OptionalProgram => {
                let Some(own) = own else { continue };
                let program = match path.file_name() {
                    Some(name) if name != "swarm" => own.with_file_name(name),
                    _ => own.to_owned(),
                };
                if matches!(source, Source::Program) || program.exists() {
                    archive.append_path_with_name(program, path)?;
                }
            }
            Source::Text(text) => append(&mut archive, path, text.as_bytes())?,
            Source::Manual => append_manual(&mut archive, path)?,
            Source::Completion(shell) => {
                append(&mut archive, path, completion::script(shell)?.as_bytes())?;
            }
        }
    }
    archive.into_inner()?.finish()?;
    Ok(file.into_temp_path())
}

fn append_manual(archive: &mut Archive<'_>, directory: &Path) -> io::Result<()> {
    let pages = tempfile::tempdir()?;
    completion::write_manual(pages.path())?;
    for page in fs::read_dir(&pages)? {
        let page = page?;
        let mut compressed = GzEncoder::new(Vec::new(), Compression::default());
        compressed.write_all(&fs::read(page.path())?)?;
        let mut name = page.file_name();
        name.push(".gz");
        append(archive, &directory.join(name), &compressed.finish()?)?;
    }
    Ok(())
}

fn append(archive: &mut Archive<'_>, path: &Path, contents: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1);
    header.set_size(contents.len() as u64);
    archive.append_data(&mut header, path, contents)
}
