//! `swarm system dial-stdio`: the far end of an SSH connection, for `swarm` and for `docker`.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use crate::engine::{Api, Target};
use crate::failure::{Failure, Result};
use crate::ssh::{MULTIPLEXING, READY, multiplex};

/// The commands that other programs run.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Connect standard input and output to a socket of swarmd
    DialStdio {
        /// The API to connect to
        #[arg(long, value_enum, default_value = "docker")]
        api: Api,
        /// Print a line first, when the socket is connected
        #[arg(long)]
        announce: bool,
        /// Carry many connections to any of the APIs, as HTTP/2 streams
        #[arg(long, conflicts_with_all = ["api", "announce"])]
        multiplex: bool,
    },
}

/// Relays data in both directions until swarmd closes the connection, or the client its session.
pub async fn run(command: &Command, target: &Target) -> Result {
    let Command::DialStdio {
        api,
        announce,
        multiplex,
    } = command;
    if *multiplex {
        return serve(target).await;
    }
    let greeting = if *announce { READY } else { "" };
    Ok(relay(&connect(target, *api)?, greeting).map_err(lost)?)
}

async fn serve(target: &Target) -> Result {
    let (near, far) = UnixStream::pair().map_err(lost)?;
    std::thread::Builder::new()
        .spawn(move || {
            let _ = relay(&far, MULTIPLEXING);
            far.shutdown(Shutdown::Both)
        })
        .map_err(lost)?;
    let open = |name: &str| -> std::result::Result<_, String> {
        let api = <Api as clap::ValueEnum>::from_str(name, false)?;
        let socket = connect(target, api).map_err(|failure| failure.reason())?;
        asynchronous(socket).map_err(lost)
    };
    Ok(multiplex::serve(asynchronous(near).map_err(lost)?, open).await?)
}

fn connect(target: &Target, api: Api) -> Result<UnixStream> {
    let path = target.socket_of(api);
    UnixStream::connect(&path).map_err(|error| Failure::connect_failed(&path, &error))
}

fn asynchronous(socket: UnixStream) -> io::Result<tokio::net::UnixStream> {
    socket.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(socket)
}

fn lost(error: io::Error) -> String {
    format!("the connection was lost: {error}")
}

/// Prints `greeting`, and connects standard input and output to `socket` until that is closed.
fn relay(socket: &UnixStream, greeting: &str) -> io::Result<()> {
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    output.write_all(greeting.as_bytes())?;
    let inward = socket.try_clone()?;
    std::thread::Builder::new().spawn(move || {
        let _ = copy(io::stdin(), &inward);
        inward.shutdown(Shutdown::Write)
    })?;
    copy(socket, output)
}

/// Like [`io::copy`], but without `splice`, which locks a pipe while it waits for a socket.
fn copy(mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(()),
            count => to.write_all(&buffer[..count])?,
        }
    }
}

/// Returns the command line to parse. Under the name `docker`, this program stands in for the one
/// command that `docker -H ssh://…` runs on a node, and gives way to a Docker that is installed.
pub fn command_line() -> Result<Vec<OsString>> {
    let words: Vec<OsString> = std::env::args_os().collect();
    let Some((_, rest)) = words
        .split_first()
        .filter(|(name, _)| Path::new(name).ends_with("docker"))
    else {
        return Ok(words);
    };
    if let Some(docker) = real_docker() {
        let error = std::process::Command::new(&docker).args(rest).exec();
        return Err(format!("cannot run {}: {error}", docker.display()).into());
    }
    if rest.ends_with(&["system".into(), "dial-stdio".into()]) {
        Ok(["swarm", "system", "dial-stdio"].map(Into::into).into())
    } else {
        Err(Failure::WithCode(
            Box::new("Docker is not installed; this `docker` is a link to swarm, which only serves `docker -H ssh://…`".into()),
            127,
        ))
    }
}

fn real_docker() -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let mut found = std::env::split_paths(&path).map(|dir| dir.join("docker"));
    found.find(|it| {
        it.canonicalize().is_ok_and(|real| {
            real.is_file()
                && !real.ends_with("swarm")
                && std::env::current_exe().is_ok_and(|own| own != real)
        })
    })
}
