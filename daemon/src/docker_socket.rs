//! Links `/var/run/docker.sock` to this node's Docker API, unless another engine has that path.

use std::os::unix::fs::{FileTypeExt as _, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::Deserialize;

/// Where packages install Docker's daemon.
const DOCKERD: [&str; 4] = [
    "/usr/bin/dockerd",
    "/usr/sbin/dockerd",
    "/usr/local/bin/dockerd",
    "/snap/bin/docker",
];

/// The setting `docker-socket`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// Create the link if the path is free.
    #[default]
    Auto,
    /// Like `Auto`, but containers that bind the path get our socket even if it is not free.
    Tasks,
    /// Leave the path alone.
    Off,
}

/// What is at Docker's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    Nothing,
    OwnLink,
    /// The socket of a Docker that has been uninstalled.
    Abandoned,
    Foreign,
}

/// The link from Docker's path to our socket.
#[derive(Debug)]
pub struct Link {
    path: PathBuf,
    /// Relative if possible, so that the link also works in a container that binds `/run`.
    target: PathBuf,
}

impl Link {
    /// Describes a link at `path` to `socket`.
    #[must_use]
    pub fn new(path: &Path, socket: &Path) -> Self {
        let socket = std::path::absolute(socket).unwrap_or_else(|_| socket.to_owned());
        let directory = path.parent().and_then(|dir| dir.canonicalize().ok());
        let relative = directory.and_then(|dir| socket.strip_prefix(dir).ok());
        Self {
            path: path.to_owned(),
            target: relative.unwrap_or(&socket).to_owned(),
        }
    }

    /// Creates or removes the link as `mode` asks. Returns whether containers that bind the path get
    /// our socket.
    pub fn apply(&self, mode: Mode) -> bool {
        let is_installed = DOCKERD.iter().any(|program| Path::new(program).exists());
        let path = self.path.display();
        let is_linked = self.update(mode, is_installed).unwrap_or_else(|error| {
            tracing::warn!(%error, %path, "cannot update the link to the Docker API");
            false
        });
        if mode == Mode::Auto && !is_linked {
            tracing::warn!(
                "{path} is not swarmd's socket, so `docker` needs DOCKER_HOST, and containers that bind the path do not see this cluster; set `docker-socket = \"tasks\"` to give them swarmd's socket"
            );
        }
        is_linked || mode == Mode::Tasks
    }

    /// Returns whether the link exists afterwards.
    fn update(&self, mode: Mode, is_docker_installed: bool) -> io::Result<bool> {
        match (mode, self.find(is_docker_installed)?) {
            (Mode::Off, Found::OwnLink) => fs::remove_file(&self.path).map(|()| false),
            (Mode::Off, _) | (_, Found::Foreign) => Ok(false),
            (_, Found::OwnLink) => Ok(true),
            (_, found) => {
                if found == Found::Abandoned {
                    fs::remove_file(&self.path)?;
                }
                symlink(&self.target, &self.path).map(|()| true)
            }
        }
    }

    fn find(&self, is_docker_installed: bool) -> io::Result<Found> {
        let kind = match fs::symlink_metadata(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Found::Nothing),
            metadata => metadata?.file_type(),
        };
        // Connecting would start a Docker that systemd activates by its socket, so it comes last.
        let is_refused = || {
            UnixStream::connect(&self.path)
                .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
        };
        Ok(
            if kind.is_symlink() && fs::read_link(&self.path)? == self.target {
                Found::OwnLink
            } else if kind.is_socket() && !is_docker_installed && is_refused() {
                Found::Abandoned
            } else {
                Found::Foreign
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn the_path_is_taken_only_if_no_other_engine_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("docker.sock");
        let link = Link::new(&path, &dir.path().join("swarm/docker.sock"));

        let docker = UnixListener::bind(&path).unwrap();
        for mode in [Mode::Auto, Mode::Tasks, Mode::Off] {
            assert!(!link.update(mode, false).unwrap());
            UnixStream::connect(&path).unwrap();
        }
        // A socket file that nobody listens on.
        drop(docker);
        fs::remove_file(&path).unwrap();
        nix::sys::stat::mknod(
            &path,
            nix::sys::stat::SFlag::S_IFSOCK,
            nix::sys::stat::Mode::S_IRWXU,
            0,
        )
        .unwrap();
        assert!(!link.update(Mode::Auto, true).unwrap());
        assert!(link.update(Mode::Auto, false).unwrap());
        assert_eq!(
            fs::read_link(&path).unwrap(),
            Path::new("swarm/docker.sock")
        );
        assert!(link.update(Mode::Auto, true).unwrap());

        assert!(!link.update(Mode::Off, true).unwrap());
        symlink("podman/podman.sock", &path).unwrap();
        assert!(!link.update(Mode::Auto, false).unwrap());
        assert!(!link.update(Mode::Off, false).unwrap());
        assert!(path.is_symlink());
    }
}
