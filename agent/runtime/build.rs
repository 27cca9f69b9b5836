//! Identifies the shim's source code, compiles the containers' init, and finds libseccomp.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    let mut hasher = DefaultHasher::new();
    // The lock file stands for the libraries, such as libcontainer.
    for source in ["src", "init", "../sys/src", "../../Cargo.lock"] {
        println!("cargo:rerun-if-changed={source}");
        hash_tree(Path::new(source), &mut hasher)?;
    }
    println!("cargo:rustc-env=SWARM_SHIM_ID={:016x}", hasher.finish());
    compile_init()?;
    link_libseccomp()
}

/// The architectures whose system calls `init/sys.rs` knows.
const INIT_ARCHITECTURES: [&str; 2] = ["aarch64", "x86_64"];

/// The same in every profile, so that tests run the init that is released.
const INIT_FLAGS: [&str; 11] = [
    "--crate-name=docker_init",
    "--edition=2024",
    "-Wclippy::undocumented_unsafe_blocks",
    "-Copt-level=s",
    "-Clto",
    "-Cpanic=abort",
    "-Cstrip=symbols",
    "-Crelocation-model=static",
    "-Clink-arg=-static",
    "-Clink-arg=-nostartfiles",
    // Without a dynamic loader, this would only add padding.
    "-Crelro-level=off",
];

/// Compiles `init/` for the target, into `docker-init` in `OUT_DIR`. That file is empty for an
/// unsupported architecture. The init is no crate of the workspace, because stable Cargo can
/// neither embed one crate's program in another nor give one crate its own panic strategy.
fn compile_init() -> io::Result<()> {
    let variable = |name| env::var(name).map_err(io::Error::other);
    let program = Path::new(&variable("OUT_DIR")?).join("docker-init");
    if !INIT_ARCHITECTURES.contains(&variable("CARGO_CFG_TARGET_ARCH")?.as_str()) {
        return fs::write(program, "");
    }
    // `cargo clippy` sets the wrapper, and so lints the init too.
    let wrapper = env::var_os("RUSTC_WORKSPACE_WRAPPER").filter(|path| !path.is_empty());
    let mut rustc = match wrapper {
        Some(wrapper) => {
            let mut command = Command::new(wrapper);
            command.arg(variable("RUSTC")?);
            command
        }
        None => Command::new(variable("RUSTC")?),
    };
    rustc.args(INIT_FLAGS);
    rustc.arg("--target").arg(variable("TARGET")?);
    if let Ok(linker) = variable("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    let status = rustc.arg("init/main.rs").arg("-o").arg(program).status()?;
    if !status.success() {
        return Err(io::Error::other("cannot compile the init"));
    }
    Ok(())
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
