//! Links `/var/run/docker.sock` to this node's Docker API, unless another engine has that path.

use std::os::unix::fs::{FileTypeExt as _, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::Deserialize;

use super::unix::GRPC_SOCKET;

/// Where packages install Docker's daemon.
const DOCKERD: [&str; 4] = [
    "/usr/bin/dockerd",
    "/usr/sbin/dockerd",
    "/usr/local/bin/dockerd",
    "/snap/bin/docker",
];
/// Exists if systemd runs this host; see `sd_booted(3)`.
const SYSTEMD_MARKER: &str = "/run/systemd/system";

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

/// Whether this host has Docker Engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Docker {
    /// It is not installed.
    Absent,
    /// Only its program is there.
    Installed,
    /// systemd can start it at any time, and commands that use its path are meant for it.
    Service,
}

impl Docker {
    /// Looks for Docker's program and for systemd.
    pub fn on_this_host() -> Self {
        let exists = |path: &&str| Path::new(path).exists();
        match (DOCKERD.iter().any(exists), exists(&SYSTEMD_MARKER)) {
            (false, _) => Self::Absent,
            (true, false) => Self::Installed,
            (true, true) => Self::Service,
        }
    }
}

/// What is at Docker's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    Nothing,
    OwnLink,
    /// The socket of a Docker that has been uninstalled, or the link of a stopped swarmd with another
    /// run directory.
    Abandoned,
    /// What `run -v` creates if the path does not exist.
    EmptyDirectory,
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
        let path = self.path.display();
        let is_linked = self
            .update(mode, Docker::on_this_host())
            .unwrap_or_else(|error| {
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
    fn update(&self, mode: Mode, docker: Docker) -> io::Result<bool> {
        match (mode, self.find(docker)?) {
            (Mode::Off, Found::OwnLink) => return fs::remove_file(&self.path).map(|()| false),
            (Mode::Off, _) | (_, Found::Foreign) => return Ok(false),
            (_, Found::OwnLink) => return Ok(true),
            (_, Found::Nothing) if docker == Docker::Service => return Ok(false),
            (_, Found::Nothing) => {}
            (_, Found::Abandoned) => fs::remove_file(&self.path)?,
            (_, Found::EmptyDirectory) => {
                fs::remove_dir(&self.path)?;
                return self.update(mode, docker);
            }
        }
        symlink(&self.target, &self.path).map(|()| true)
    }

    fn find(&self, docker: Docker) -> io::Result<Found> {
        let kind = match fs::symlink_metadata(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Found::Nothing),
            metadata => metadata?.file_type(),
        };
        Ok(if kind.is_symlink() {
            self.follow(&fs::read_link(&self.path)?)
        } else if kind.is_dir() && fs::read_dir(&self.path)?.next().is_none() {
            Found::EmptyDirectory
        // Connecting would start a Docker that systemd activates by its socket, so it comes last.
        } else if kind.is_socket() && docker == Docker::Absent && is_refused(&self.path) {
            Found::Abandoned
        } else {
            Found::Foreign
        })
    }

    /// Classifies a link to `target`.
    fn follow(&self, target: &Path) -> Found {
        let beside = |name: &Path| self.path.parent().unwrap_or(&self.path).join(name);
        let resolved = |target: &Path| beside(target).canonicalize().ok();
        let is_same = resolved(target).is_some_and(|file| Some(file) == resolved(&self.target));
        if target == self.target || is_same {
            Found::OwnLink
        } else if is_refused(&beside(target).with_file_name(GRPC_SOCKET)) {
            Found::Abandoned
        } else {
            Found::Foreign
        }
    }
}

/// Whether `socket` exists, and nothing listens on it.
fn is_refused(socket: &Path) -> bool {
    UnixStream::connect(socket).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    /// Creates a socket file that nobody listens on.
    fn dead_socket(path: &Path) {
        use nix::sys::stat;
        stat::mknod(path, stat::SFlag::S_IFSOCK, stat::Mode::S_IRWXU, 0).unwrap();
    }

    #[test]
    fn a_stopped_docker_keeps_its_path_and_leftovers_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let (path, run) = (dir.path().join("docker.sock"), dir.path().join("swarm"));
        fs::create_dir(&run).unwrap();
        dead_socket(&run.join("docker.sock"));
        let link = Link::new(&path, &run.join("docker.sock"));
        assert!(!link.update(Mode::Auto, Docker::Service).unwrap());
        assert!(!path.is_symlink());

        fs::create_dir(&path).unwrap();
        assert!(link.update(Mode::Auto, Docker::Absent).unwrap());

        // A link that the user made, in another spelling.
        fs::remove_file(&path).unwrap();
        symlink(run.join("docker.sock"), &path).unwrap();
        assert!(link.update(Mode::Auto, Docker::Service).unwrap());

        let moved = Link::new(&path, &dir.path().join("other/docker.sock"));
        let running = UnixListener::bind(run.join(GRPC_SOCKET)).unwrap();
        assert!(!moved.update(Mode::Auto, Docker::Absent).unwrap());
        drop(running);
        fs::remove_file(run.join(GRPC_SOCKET)).unwrap();
        dead_socket(&run.join(GRPC_SOCKET));
        assert!(moved.update(Mode::Auto, Docker::Absent).unwrap());
        assert_eq!(
            fs::read_link(&path).unwrap(),
            Path::new("other/docker.sock")
        );
    }

    #[test]
    fn the_path_is_taken_only_if_no_other_engine_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("docker.sock");
        let link = Link::new(&path, &dir.path().join("swarm/docker.sock"));

        let docker = UnixListener::bind(&path).unwrap();
        for mode in [Mode::Auto, Mode::Tasks, Mode::Off] {
            assert!(!link.update(mode, Docker::Absent).unwrap());
            UnixStream::connect(&path).unwrap();
        }
        drop(docker);
        fs::remove_file(&path).unwrap();
        dead_socket(&path);
        assert!(!link.update(Mode::Auto, Docker::Installed).unwrap());
        assert!(link.update(Mode::Auto, Docker::Absent).unwrap());
        assert_eq!(
            fs::read_link(&path).unwrap(),
            Path::new("swarm/docker.sock")
        );
        assert!(link.update(Mode::Auto, Docker::Installed).unwrap());

        assert!(!link.update(Mode::Off, Docker::Installed).unwrap());
        symlink("podman/podman.sock", &path).unwrap();
        assert!(!link.update(Mode::Auto, Docker::Absent).unwrap());
        assert!(!link.update(Mode::Off, Docker::Absent).unwrap());
        assert!(path.is_symlink());
    }
}
