//! Reads files from a directory on this machine or on a web server.
//!
//! Downloads run the user's `curl` or `wget`, as `install.sh` does, so that the same proxies and root
//! certificates apply.

use std::path::PathBuf;
use std::process::Stdio;
use std::str::FromStr;
use std::{fmt, io};

use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::{Child, Command};

/// Where a release directory is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    Path(PathBuf),
    /// An HTTP or HTTPS URL without a trailing slash.
    Url(String),
}

impl FromStr for Location {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once("://") {
            Some(("http" | "https", _)) => Ok(Self::Url(text.trim_end_matches('/').to_owned())),
            Some(("file", path)) => Ok(Self::Path(path.into())),
            None if !text.is_empty() => Ok(Self::Path(text.into())),
            _ => Err("expected a path, or a URL that starts with https:// or http://"),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => path.display().fmt(f),
            Self::Url(url) => swarm_text::secrets::mask_address(url).fmt(f),
        }
    }
}

impl Location {
    /// Returns the contents of the file `name`. Fails if it exceeds `limit` bytes.
    pub(super) async fn read(&self, name: &str, limit: u64) -> Result<Vec<u8>, String> {
        let read = async {
            match self {
                Self::Path(path) => read_limited(File::open(path.join(name)).await?, limit).await,
                Self::Url(url) => download(&format!("{url}/{name}"), limit).await,
            }
        };
        read.await.map_err(|error| {
            format!("cannot get {name} from the release directory {self}: {error}")
        })
    }
}

async fn read_limited(source: impl AsyncRead + Unpin, limit: u64) -> io::Result<Vec<u8>> {
    let mut contents = Vec::new();
    if source.take(limit + 1).read_to_end(&mut contents).await? as u64 > limit {
        return Err(io::Error::other(format!(
            "it exceeds the limit of {} MiB",
            limit >> 20
        )));
    }
    Ok(contents)
}

async fn download(url: &str, limit: u64) -> io::Result<Vec<u8>> {
    let mut child = start_download(url)?;
    let body = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let (contents, ended) = tokio::try_join!(read_limited(body, limit), child.wait_with_output())?;
    if ended.status.success() {
        return Ok(contents);
    }
    Err(io::Error::other(
        match String::from_utf8_lossy(&ended.stderr).lines().next() {
            Some(line) => line.to_owned(),
            None => format!("the download ended with {}", ended.status),
        },
    ))
}

/// Starts the first downloader that is installed. A transfer times out if it stalls for a minute.
fn start_download(url: &str) -> io::Result<Child> {
    // HTTPS must not be redirected to HTTP, and wget cannot limit the protocols.
    let (redirects, wget) = if url.starts_with("https:") {
        ("=https", "-q -T 60 -O - --max-redirect=0")
    } else {
        ("=https,http", "-q -T 60 -O -")
    };
    let curl =
        format!("-fsSL --globoff --proto-redir {redirects} --connect-timeout 30 --speed-time 60");
    for (program, options) in [("curl", curl.as_str()), ("wget", wget)] {
        let mut command = Command::new(program);
        command.args(options.split(' ')).arg(url).kill_on_drop(true);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        match command.spawn() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            started => return started,
        }
    }
    Err(io::Error::other(
        "install curl or wget, or pass the path of a copy",
    ))
}
