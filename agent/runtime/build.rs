//! Identifies the shim's source code, and finds libseccomp.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    let mut hasher = DefaultHasher::new();
    // The lock file stands for the libraries, such as libcontainer.
    for source in ["src", "../sys/src", "../../Cargo.lock"] {
        println!("cargo:rerun-if-changed={source}");
        hash_tree(Path::new(source), &mut hasher)?;
    }
    println!("cargo:rustc-env=SWARM_SHIM_ID={:016x}", hasher.finish());
    link_libseccomp()
}

/// Hashes the contents of all files below `path`, in the order of their names.
fn hash_tree(path: &Path, hasher: &mut DefaultHasher) -> io::Result<()> {
    if !path.is_dir() {
        fs::read(path)?.hash(hasher);
        return Ok(());
    }
    let entries = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
    let mut paths: Vec<PathBuf> = entries.collect::<io::Result<_>>()?;
    // Editors leave dangling links as lock files.
    paths.retain(|path| path.exists());
    paths.sort();
    paths.iter().try_for_each(|path| hash_tree(path, hasher))
}

/// Lets the crate link on a machine that has libseccomp but not its development package. The
/// bindings need no headers, only the `libseccomp.so` link that the package would provide.
fn link_libseccomp() -> io::Result<()> {
    if env::var_os("TARGET") != env::var_os("HOST") || find_library("libseccomp.so").is_some() {
        return Ok(());
    }
    let (Some(library), Some(out)) = (find_library("libseccomp.so.2"), env::var_os("OUT_DIR"))
    else {
        println!(
            "cargo:warning=libseccomp was not found: install libseccomp-dev or libseccomp-devel"
        );
        return Ok(());
    };
    let out = PathBuf::from(out);
    let link = out.join("libseccomp.so");
    if link.is_symlink() {
        fs::remove_file(&link)?;
    }
    std::os::unix::fs::symlink(library, link)?;
    println!("cargo:rustc-link-search=native={}", out.display());
    Ok(())
}

/// Looks up a library's path with the linker driver, which prints the bare name if it is missing.
fn find_library(name: &str) -> Option<PathBuf> {
    let flag = format!("-print-file-name={name}");
    let output = Command::new("cc").arg(flag).output().ok()?;
    let path = PathBuf::from(String::from_utf8(output.stdout).ok()?.trim());
    path.is_absolute().then_some(path)
}
