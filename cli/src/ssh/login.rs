//! One authenticated SSH connection, which ends with this process.
//!
//! Unless the user has a master connection, its `ssh` is a master with a private socket. It stays in
//! the foreground, because `ControlPersist` discards what a `ProxyCommand` tells the user.

use std::io::{self, IsTerminal as _, PipeWriter, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;
use std::sync::Arc;

use tempfile::TempDir;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::config::Config;
use super::destination::Destination;
use super::multiplex::Client;
use super::session::{self, MULTIPLEXING, READY, Session};
use crate::output::activity;

/// Number of sessions beside the first. By default, `sshd` allows ten on a connection, and it may
/// still count one that has just ended.
const SESSIONS_MAX: usize = 8;

/// How long to wait for a machine that does not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// As long as a login may take.
    Full,
    /// A few seconds, because another machine can be used instead.
    Brief,
}

/// A connection to a machine.
pub struct Login {
    /// The connections to swarmd; `None` if the machine had no `swarm` that can multiplex.
    pub client: Option<Client>,
    /// The permits for further sessions.
    pub sessions: Arc<Semaphore>,
    options: Vec<String>,
    running: AbortOnDropHandle<()>,
}

impl Login {
    /// Logs in. `is_extra` bypasses the user's master connection.
    pub async fn start(
        to: &Destination,
        is_extra: bool,
        patience: Patience,
    ) -> Result<Self, String> {
        let config = Config::read(to).await;
        let is_attended = io::stderr().is_terminal();
        let timeout = match patience {
            Patience::Full => config.login_timeout(is_attended),
            Patience::Brief => config.brief_login_timeout(is_attended),
        };
        let (mut options, mut dir) = (config.timeouts(config.login_timeout(is_attended)), None);
        // Of two values for an option, `ssh` uses the first.
        let mut first = Vec::new();
        if patience == Patience::Brief {
            first.extend(config.brief_connect_timeout());
        }
        if is_extra || !config.has_master(to).await {
            dir = socket_dir().ok();
            options.push(match &dir {
                Some(dir) => format!("ControlPath={}/socket", dir.path().display()),
                None => "ControlPath=none".to_owned(),
            });
            first.extend(["ControlMaster=yes", "ControlPersist=no"].map(String::from));
        }
        first.extend_from_slice(&options);
        options.push("ControlMaster=no".to_owned());
        let ready = READY.trim_end();
        let dial = session::dial_stdio("--multiplex");
        let script = format!(
            r#"if swarm=$(command -v swarm) && "$swarm" system dial-stdio --multiplex --help >/dev/null 2>&1; then {dial}; fi; echo {ready}; while read -r line; do :; done"#
        );
        let command = session::command(to, &first, &script);
        let (mut session, mut stream) = Session::spawn(command, Some(to.to_string()))?;
        let mut reaper =
            Reaper::spawn(&session, dir).map_err(|error| format!("cannot run /bin/sh: {error}"))?;
        // `ssh` may ask for a passphrase.
        let announced = activity::hidden(session.announcement(&mut stream));
        let Ok(announced) = tokio::time::timeout(timeout, announced).await else {
            return Err(format!(
                "the SSH login timed out after {} s: try it with ssh, or set a longer ConnectTimeout",
                timeout.as_secs()
            ));
        };
        reaper.advance();
        let (client, transport) = match announced {
            Ok(MULTIPLEXING) => {
                let (client, connection) = Client::over(stream).await?;
                (Some(client), connection)
            }
            Ok(_) => (
                None,
                futures::FutureExt::boxed(async move {
                    let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
                }),
            ),
            Err(printed) => {
                drop(stream);
                let cause = session.failure(&printed).await;
                reaper.advance();
                return Err(cause);
            }
        };
        let running = tokio::spawn(async move {
            let ended = async {
                session.ended().await;
                reaper.advance();
                // The socket may still hold data.
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = ended => {}
                () = transport => {}
            }
            session.show_messages();
        });
        Ok(Self {
            client,
            sessions: Arc::new(Semaphore::new(SESSIONS_MAX)),
            options,
            running: AbortOnDropHandle::new(running),
        })
    }

    /// Returns whether the connection is still open.
    pub fn is_alive(&self) -> bool {
        !self.running.is_finished()
    }

    /// Returns the command that runs a line of shell code in another session.
    pub fn command(&self, to: &Destination, line: &str) -> Command {
        let mut command = session::command(to, &self.options, line);
        command.kill_on_drop(true);
        command
    }
}

/// Creates a private directory. `$TMPDIR` may be too long for the path of a socket.
fn socket_dir() -> io::Result<TempDir> {
    let private = std::fs::Permissions::from_mode(0o700);
    tempfile::Builder::new()
        .prefix("swarm-ssh-")
        .permissions(private)
        .tempdir_in("/tmp")
}

/// A process that ends `ssh` and removes its socket when a pipe closes, so also after a SIGKILL.
struct Reaper {
    pipe: PipeWriter,
    _dir: Option<TempDir>,
}

impl Reaper {
    /// An `ssh` that is killed during the login does not end its `ProxyCommand`.
    const SCRIPT: &str = r#"read -r line || pkill -HUP -P "$1"; read -r line || kill "$1"; [ -z "$2" ] || { rm -f "$2/socket"; rmdir "$2"; }"#;

    fn spawn(session: &Session, dir: Option<TempDir>) -> io::Result<Self> {
        let (input, pipe) = io::pipe()?;
        let id = session.id().ok_or(io::ErrorKind::NotFound)?;
        Command::new("/bin/sh")
            .args(["-c", Self::SCRIPT, "sh"])
            .arg(id.to_string())
            .args(dir.as_ref().map(TempDir::path))
            .stdin(input)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        Ok(Self { pipe, _dir: dir })
    }

    /// Reports first that the login is over, and then that `ssh` has ended.
    fn advance(&mut self) {
        let _ = self.pipe.write_all(b"\n");
    }
}
