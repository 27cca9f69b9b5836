//! `swarm cp`: copies files between a container and the local file system.

pub mod extract;
mod pack;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base64::Engine as _;
use swarm_docker_api::engine::container::PathStat;

use self::pack::pack;
use crate::engine::{ApiRequest, BodyReader, Engine, upload};
use crate::failure::{Failure, Result};
use crate::locate;
use crate::output::meter::Metered;

/// Copy files/folders between a container or task and the local filesystem
///
/// CONTAINER is a container on this node, a task on any node, or a service.
///
/// Use "-" as the source to read a tar archive from STDIN, or as the destination to write a tar
/// archive to STDOUT.
#[derive(clap::Args, Clone, Debug)]
pub struct Cp {
    /// Archive mode (copy all uid/gid information)
    #[arg(short, long)]
    archive: bool,
    /// Always follow symbol link in SRC_PATH
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Source: CONTAINER:PATH, a local path, or "-"
    source: String,
    /// Destination: CONTAINER:PATH, a local path, or "-"
    destination: String,
}

/// Splits "web:/etc" into container and path. "./a:b" and "/a:b" are local paths.
fn in_container(text: &str) -> Option<(&str, &str)> {
    let (container, path) = text.split_once(':')?;
    let here = container.is_empty() || container.starts_with('.') || container.contains('/');
    (!here).then_some((container, path))
}

impl Cp {
    /// Copies to or from the container.
    pub async fn run(self, engine: &Engine) -> Result {
        match (in_container(&self.source), in_container(&self.destination)) {
            (Some((container, path)), None) => {
                let found = locate::container(container, engine.target()).await?;
                self.fetch(&found.reference, path, &found.engine).await
            }
            (None, Some((container, path))) => {
                let found = locate::container_to_change(container, engine.target()).await?;
                self.send(&found.reference, path, &found.engine).await
            }
            (Some(_), Some(_)) => Err("copying between containers is not supported".into()),
            (None, None) => Err("must specify at least one container source".into()),
        }
    }

    async fn fetch(&self, container: &str, path: &str, engine: &Engine) -> Result {
        // Name the copy after the path argument, never after a name that the container supplies.
        let name = Path::new(path).file_name().filter(|_| !is_contents(path));
        let name = name.map(OsStr::to_owned);
        let mut path = path.to_owned();
        if self.follow_link
            && let Some(stat) = stat(container, &path, engine).await?
            && let Some(target) = link_target(&stat)
        {
            target.clone_into(&mut path);
        }
        let archive = engine
            .stream(ApiRequest::get(&["containers", container, "archive"]).with("path", &path));
        let mut reader = Metered::new(BodyReader::of(archive.await?), "Copied", self.quiet);
        let destination = self.destination.clone();
        blocking(move || {
            if destination == "-" {
                return io::copy(&mut reader, &mut io::stdout().lock()).map(drop);
            }
            unpack(
                reader,
                name.as_deref(),
                Path::new(&destination),
                destination.ends_with('/'),
            )
        })
        .await
    }

    async fn send(&self, container: &str, path: &str, engine: &Engine) -> Result {
        let put = |directory: &str| {
            ApiRequest::put(&["containers", container, "archive"])
                .with("path", directory)
                .with("noOverwriteDirNonDir", "true")
                .flag("copyUIDGID", self.archive)
        };
        let quiet = self.quiet;
        if self.source == "-" {
            let mut input = Metered::new(io::stdin(), "Copied", quiet);
            let (body, _) = upload(move |out| io::copy(&mut input, out).map(drop));
            return engine.send_bytes(put(path), body).await.map(drop);
        }
        let source = PathBuf::from(&self.source);
        let follow = self.follow_link;
        let about = |error: io::Error| format!("{}: {error}", self.source);
        let found = if follow || self.source.ends_with('/') {
            fs::metadata(&source)
        } else {
            fs::symlink_metadata(&source)
        };
        let is_directory = found.map_err(about)?.is_dir();
        let mut there = stat(container, path, engine).await?;
        // A symbolic link given as the destination is resolved inside the container.
        let resolved = there.as_ref().and_then(link_target).map(str::to_owned);
        let path = resolved.as_deref().unwrap_or(path);
        if resolved.is_some() {
            there = stat(container, path, engine).await?;
        }
        let there = there.map(|stat| stat.mode & PathStat::DIRECTORY != 0);
        let target = target(
            &source,
            is_contents(&self.source),
            is_directory,
            path,
            there,
        )?;
        let (body, writing) = upload(move |out| {
            let mut out = Metered::new(out, "Copied", quiet);
            pack(&source, &target.name, follow, &mut out)
        });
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
        Err(error) => Err(format!("the copy thread failed: {error}").into()),
    }
}

/// Returns the metadata of a path in a container; `None` if the path does not exist.
async fn stat(container: &str, path: &str, engine: &Engine) -> Result<Option<PathStat>> {
    let call = ApiRequest::head(&["containers", container, "archive"]).with("path", path);
    let response = match engine.stream(call).await {
        Ok(response) => response,
        Err(failure) if failure.is_missing() => {
            // The 404 may mean that the container is missing, which is an error. Check for that.
            engine.container(container).await?;
            return Ok(None);
        }
        // A response to HEAD has no message, so repeat the request to learn the reason.
        Err(failure) if failure.has_status(http::StatusCode::FORBIDDEN) => {
            let call = ApiRequest::get(&["containers", container, "archive"]).with("path", path);
            return Err(engine.stream(call).await.err().unwrap_or(failure));
        }
        // A response to HEAD has no message. This status means that the path uses a file as a
        // directory.
        Err(failure) if failure.has_status(http::StatusCode::BAD_REQUEST) && !path.is_empty() => {
            return Err(format!("{path}: not a directory").into());
        }
        Err(failure) => return Err(failure),
    };
    let text = response
        .headers()
        .get(PathStat::HEADER)
        .map(http::HeaderValue::as_bytes);
    let decoded = base64::engine::general_purpose::STANDARD.decode(text.unwrap_or_default());
    let stat = decoded
        .ok()
        .and_then(|text| serde_json::from_slice(&text).ok());
    Ok(Some(stat.unwrap_or_default()))
}

/// Returns the resolved target if the path is a symbolic link.
fn link_target(stat: &PathStat) -> Option<&str> {
    Some(stat.link_target.as_str()).filter(|target| !target.is_empty())
}

/// Prefixes an error with the local path that it concerns.
fn at(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Returns whether the path selects a directory's contents, as "dir/." does.
fn is_contents(path: &str) -> bool {
    path == "." || path.ends_with("/.")
}

/// The destination of an upload in a container.
#[derive(Debug, PartialEq, Eq)]
struct Target {
    /// The directory in which the archive is extracted.
    directory: String,
    /// The name of the archive's top entry; "." to copy a directory's contents.
    name: String,
}

/// Chooses the destination by the rules of `docker cp`. `there` is `Some(true)` if `path` is a
/// directory in the container, `Some(false)` if it is another file, and `None` if it is missing.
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
            let name = name
                .ok_or_else(|| format!("cannot determine the file name of {}", source.display()))?;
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

/// Extracts an archive of one file or directory. The copy is created as `destination`, unless
/// `destination` is an existing directory. In that case the copy is `destination/name` or, if
/// `name` is `None`, the archived directory's contents go directly into `destination`.
///
/// `destination` may be a symbolic link to a directory. No other symbolic link is followed.
fn unpack(
    archive: impl io::Read,
    name: Option<&OsStr>,
    destination: &Path,
    is_directory: bool,
) -> io::Result<()> {
    if destination.is_dir() {
        return extract::extract(archive, destination, name);
    }
    let Some(name) = destination.file_name().filter(|_| !is_directory) else {
        let missing = format!("no such directory: {}", destination.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, missing));
    };
    let parent = destination
        .parent()
        .filter(|parent| *parent != Path::new(""));
    extract::extract(archive, parent.unwrap_or(Path::new(".")), Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_paths_are_distinguished_from_local_paths() {
        assert_eq!(in_container("web:/etc"), Some(("web", "/etc")));
        for here in ["/a:b", "./a:b", "a/b:c", "-", "file", ":x"] {
            assert_eq!(in_container(here), None, "{here}");
        }
    }

    #[test]
    fn upload_destinations_match_docker() {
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
    fn download_destinations_match_docker() {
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
        // No temporary files are left behind.
        let left = fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(left, 3);
    }
}
