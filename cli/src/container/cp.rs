//! `swarm cp`: files between a container and this machine.

mod extract;
mod pack;

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use serde_json::Value;

use self::pack::pack;
use crate::engine::{Call, Engine, Pieces, upload};
use crate::failure::{Failure, Result};

/// What Go's os.FileMode has for a directory.
const DIRECTORY: u64 = 1 << 31;
/// With the state of what is at a path.
const STAT: &str = "x-docker-container-path-stat";

/// Copy files/folders between a container of this node and the local filesystem
///
/// "-" as the source reads a tar archive from standard input, as the destination it writes one to standard output.
#[derive(clap::Args, Clone, Debug)]
pub struct Cp {
    /// Archive mode (copy all uid/gid information)
    #[arg(short, long)]
    archive: bool,
    /// Always follow symbol link in SRC_PATH
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Suppress progress output; there is none
    #[arg(short, long)]
    quiet: bool,
    /// CONTAINER:PATH, a path of this machine, or "-"
    source: String,
    /// The same
    destination: String,
}

/// "web:/etc" is in a container; "./a:b" and "/a:b" are here.
fn in_container(text: &str) -> Option<(&str, &str)> {
    let (container, path) = text.split_once(':')?;
    let here = container.is_empty() || container.starts_with('.') || container.contains('/');
    (!here).then_some((container, path))
}

impl Cp {
    /// Copies.
    pub async fn run(self, engine: &Engine) -> Result {
        match (in_container(&self.source), in_container(&self.destination)) {
            (Some((container, path)), None) => self.fetch(container, path, engine).await,
            (None, Some((container, path))) => self.send(container, path, engine).await,
            (Some(_), Some(_)) => Err("copying between containers is not supported".into()),
            (None, None) => Err("must specify at least one container source".into()),
        }
    }

    async fn fetch(&self, container: &str, path: &str, engine: &Engine) -> Result {
        // The copy is named after the path that was typed, never after what the container says.
        let name = Path::new(path).file_name().filter(|_| !is_contents(path));
        let name = name.map(OsStr::to_owned);
        let mut path = path.to_owned();
        if self.follow_link
            && let Some(stat) = stat(container, &path, engine).await?
            && let Some(target) = link_target(&stat)
        {
            target.clone_into(&mut path);
        }
        let archive =
            engine.stream(Call::get(&["containers", container, "archive"]).with("path", &path));
        let mut pieces = Pieces::of(archive.await?);
        let destination = self.destination.clone();
        blocking(move || {
            if destination == "-" {
                return io::copy(&mut pieces, &mut io::stdout().lock()).map(drop);
            }
            unpack(
                pieces,
                name.as_deref(),
                Path::new(&destination),
                destination.ends_with('/'),
            )
        })
        .await
    }

    async fn send(&self, container: &str, path: &str, engine: &Engine) -> Result {
        let put = |directory: &str| {
            Call::put(&["containers", container, "archive"])
                .with("path", directory)
                .with("noOverwriteDirNonDir", "true")
                .flag("copyUIDGID", self.archive)
        };
        if self.source == "-" {
            let (body, _) = upload(|out| io::copy(&mut io::stdin().lock(), out).map(drop));
            return engine.send_bytes(put(path), body).await.map(drop);
        }
        let source = PathBuf::from(&self.source);
        let follow = self.follow_link;
        let about = |error: io::Error| format!("{}: {error}", self.source);
        let found = match follow || self.source.ends_with('/') {
            true => fs::metadata(&source),
            false => fs::symlink_metadata(&source),
        };
        let is_directory = found.map_err(about)?.is_dir();
        let mut there = stat(container, path, engine).await?;
        // A link that was typed as the destination is followed, inside the container.
        let resolved = there.as_ref().and_then(link_target).map(str::to_owned);
        let path = resolved.as_deref().unwrap_or(path);
        if resolved.is_some() {
            there = stat(container, path, engine).await?;
        }
        let there = there.map(|stat| stat["mode"].as_u64().unwrap_or_default() & DIRECTORY != 0);
        let target = target(
            &source,
            is_contents(&self.source),
            is_directory,
            path,
            there,
        )?;
        let (body, writing) = upload(move |out| pack(&source, &target.name, follow, out));
        let sent = engine.send_bytes(put(&target.directory), body).await;
        if let Ok(Err(error)) = writing.await
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            return Err(error.to_string().into());
        }
        sent.map(drop)
    }
}

async fn blocking(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> Result {
    match tokio::task::spawn_blocking(work).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) if error.kind() == io::ErrorKind::BrokenPipe => Err(Failure::Exit(0)),
        Ok(Err(error)) => Err(error.to_string().into()),
        Err(error) => Err(format!("ended abnormally: {error}").into()),
    }
}

/// What is at a path of a container; `None`: nothing.
async fn stat(container: &str, path: &str, engine: &Engine) -> Result<Option<Value>> {
    let call = Call::head(&["containers", container, "archive"]).with("path", path);
    let answer = match engine.stream(call).await {
        Ok(answer) => answer,
        Err(failure) if failure.is_missing() => {
            // A container that is not there is another matter.
            engine
                .call(Call::get(&["containers", container, "json"]))
                .await?;
            return Ok(None);
        }
        Err(failure) => return Err(failure),
    };
    let text = answer.headers().get(STAT).map(http::HeaderValue::as_bytes);
    let decoded = base64::engine::general_purpose::STANDARD.decode(text.unwrap_or_default());
    let stat = decoded
        .ok()
        .and_then(|text| serde_json::from_slice(&text).ok());
    Ok(Some(stat.unwrap_or_default()))
}

/// Where a symbolic link in a container ends.
fn link_target(stat: &Value) -> Option<&str> {
    stat["linkTarget"]
        .as_str()
        .filter(|target| !target.is_empty())
}

/// Prefixes an error with the local path that it concerns.
fn at(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// "dir/." is what is in it.
fn is_contents(path: &str) -> bool {
    path == "." || path.ends_with("/.")
}

/// Where something goes in a container.
#[derive(Debug, PartialEq, Eq)]
struct Target {
    /// The archive is unpacked there,
    directory: String,
    /// and has it under this name; "." for what is in a directory.
    name: String,
}

/// `there`: what is at `path` already, and whether that is a directory.
fn target(
    source: &Path,
    contents: bool,
    is_directory: bool,
    path: &str,
    there: Option<bool>,
) -> std::result::Result<Target, String> {
    let trimmed = path.trim_end_matches('/');
    let (parent, last) = trimmed.rsplit_once('/').unwrap_or(("", trimmed));
    let renamed = || Target {
        directory: format!("{parent}/"),
        name: last.to_owned(),
    };
    match there {
        Some(true) if contents && is_directory => Ok(Target {
            directory: path.to_owned(),
            name: ".".to_owned(),
        }),
        Some(true) => {
            let whole = fs::canonicalize(source).unwrap_or_else(|_| source.to_owned());
            let name = source.file_name().or_else(|| whole.file_name());
            let name = name.ok_or_else(|| format!("{} has no name", source.display()))?;
            Ok(Target {
                directory: path.to_owned(),
                name: name.to_string_lossy().into_owned(),
            })
        }
        Some(false) if is_directory => Err("cannot copy a directory over a file".to_owned()),
        None if path.ends_with('/') && !is_directory => Err(format!("no such directory: {path}")),
        Some(false) | None => Ok(renamed()),
    }
}

/// Unpacks an archive of one file or directory at `place`, or under `name` in it if it is a directory.
/// Without a name, the contents of the archived directory go into `place`.
///
/// `place` may be a link to a directory. No other link is followed.
fn unpack(
    archive: impl io::Read,
    name: Option<&OsStr>,
    place: &Path,
    is_directory: bool,
) -> io::Result<()> {
    if place.is_dir() {
        return extract::extract(archive, place, name);
    }
    let Some(name) = place.file_name().filter(|_| !is_directory) else {
        let missing = format!("no such directory: {}", place.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, missing));
    };
    let parent = place.parent().filter(|parent| *parent != Path::new(""));
    extract::extract(archive, parent.unwrap_or(Path::new(".")), Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_in_a_container_or_here() {
        assert_eq!(in_container("web:/etc"), Some(("web", "/etc")));
        for here in ["/a:b", "./a:b", "a/b:c", "-", "file", ":x"] {
            assert_eq!(in_container(here), None, "{here}");
        }
    }

    #[test]
    fn what_is_sent_goes_where_docker_puts_it() {
        let at = |contents, directory, path, there| {
            target(Path::new("/src/a"), contents, directory, path, there)
                .map(|target| (target.directory, target.name))
        };
        let is = |directory: &str, name: &str| Ok((directory.to_owned(), name.to_owned()));
        assert_eq!(at(false, false, "/etc", Some(true)), is("/etc", "a"));
        assert_eq!(at(false, false, "/etc/b", None), is("/etc/", "b"));
        assert_eq!(at(false, true, "/new", None), is("/", "new"));
        assert_eq!(at(true, true, "/etc", Some(true)), is("/etc", "."));
        assert!(at(false, true, "/etc/passwd", Some(false)).is_err());
        assert!(at(false, false, "/nowhere/", None).is_err());
    }

    #[test]
    fn what_comes_goes_where_docker_puts_it() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("src");
        fs::create_dir_all(source.join("sub")).unwrap();
        fs::write(source.join("sub/file"), "text").unwrap();
        let archive = || {
            let mut out = Vec::new();
            pack(&source, "src", false, &mut out).unwrap();
            io::Cursor::new(out)
        };
        let name = Some(OsStr::new("src"));
        let there = dir.path().join("there");
        fs::create_dir(&there).unwrap();
        fs::write(there.join("kept"), "").unwrap();
        unpack(archive(), name, &there, false).unwrap();
        assert!(there.join("src/sub/file").exists());
        unpack(archive(), None, &there, true).unwrap();
        assert!(there.join("sub/file").exists() && there.join("kept").exists());
        unpack(archive(), name, &dir.path().join("new"), false).unwrap();
        assert!(dir.path().join("new/sub/file").exists());
        assert!(unpack(archive(), name, &there.join("kept"), false).is_err());
        assert!(unpack(archive(), name, &dir.path().join("none/"), true).is_err());
        // Nothing is left beside it.
        let left = fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(left, 3);
    }
}
