//! Runs commands on other machines with the user's own `ssh` and its configuration.
//!
//! The process logs in to each machine once. The first session of that login carries all
//! connections to swarmd ([`multiplex`]). Scripts, and the connections to a `swarm` that cannot
//! multiplex, are further sessions of the same login.

mod config;
mod destination;
mod login;
mod messages;
pub mod multiplex;
mod session;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::sync::{Mutex, OwnedSemaphorePermit};

pub use self::destination::Destination;
use self::login::Login;
pub use self::login::Patience;
pub use self::messages::mute;
use self::messages::{Messages, TEXT_MAX};
pub use self::session::{MULTIPLEXING, READY};
use self::session::{Session, not_started};

/// How long a failed login is not repeated, so that concurrent requests share its error.
const FAILURE_KEPT: Duration = Duration::from_secs(2);
/// How long a connection waits for a free session before it causes another login.
const SESSION_WAIT: Duration = Duration::from_secs(3);

type Outcome = Result<Arc<Login>, (Instant, String)>;

/// The latest login to each machine. The lock is held during a login, which may use the terminal.
static LOGINS: Mutex<BTreeMap<String, Outcome>> = Mutex::const_new(BTreeMap::new());

/// Returns the login to a machine. Logs in if there is none, if it has ended, or if `is_full`.
async fn logged_in(
    to: &Destination,
    is_full: bool,
    patience: Patience,
) -> Result<Arc<Login>, String> {
    let mut logins = LOGINS.lock().await;
    match logins.get(&to.to_string()) {
        Some(Ok(login)) if login.is_alive() && !is_full => return Ok(login.clone()),
        Some(Err((at, cause))) if at.elapsed() < FAILURE_KEPT => return Err(cause.clone()),
        _ => {}
    }
    let login = Box::pin(Login::start(to, is_full, patience))
        .await
        .map(Arc::new);
    let outcome = login.clone().map_err(|cause| (Instant::now(), cause));
    logins.insert(to.to_string(), outcome);
    login
}

/// Returns a login that has room for another session, and the permit for it.
async fn with_room(to: &Destination) -> Result<(Arc<Login>, OwnedSemaphorePermit), String> {
    // Only the first in line counts the time, so short requests take turns on one login.
    static QUEUE: Mutex<()> = Mutex::const_new(());
    let _first = QUEUE.lock().await;
    let mut is_full = false;
    loop {
        let login = logged_in(to, is_full, Patience::Full).await?;
        let permit = login.sessions.clone().acquire_owned();
        if let Ok(Ok(permit)) = tokio::time::timeout(SESSION_WAIT, permit).await {
            return Ok((login, permit));
        }
        is_full = true;
    }
}

/// Logs in to a machine, unless this process has done so.
pub async fn log_in(to: &Destination, patience: Patience) -> Result<(), String> {
    logged_in(to, false, patience).await.map(drop)
}

/// Returns the host that `ssh` connects to, which an alias stands for; `None` for a proxy.
pub async fn direct_host(to: &Destination) -> Option<String> {
    let config = config::Config::read(to).await;
    config.direct_host().map(str::to_owned)
}

/// Returns the address that `ssh` connects to, in the family of `like`; `None` for a proxy or tunnel.
pub async fn direct_address(to: &Destination, like: IpAddr) -> Option<IpAddr> {
    let host = direct_host(to).await?;
    let found = tokio::net::lookup_host((host, 0_u16)).await.ok()?;
    found
        .map(|it| it.ip())
        .find(|it| it.is_ipv4() == like.is_ipv4() && !it.is_loopback())
}

/// Connects to a socket of the machine's swarmd; `api` is a value of `dial-stdio --api`.
pub async fn dial(to: &Destination, api: &str) -> Result<UnixStream, String> {
    let login = logged_in(to, false, Patience::Full).await?;
    if let Some(client) = &login.client {
        return client.open(api).await;
    }
    let dial = session::dial_stdio(&format!("--announce --api {api}"));
    let line = format!(
        r#"swarm=$(command -v swarm) || {{ echo "swarm is not installed there: run swarm node add" >&2; exit 1; }}; {dial}"#
    );
    Box::pin(open(to, &line)).await
}

/// Starts a script as [`run`] does, and returns a socket for its standard input and output.
pub async fn start(to: &Destination, script: &str) -> Result<UnixStream, String> {
    open(to, &as_root(&format!("echo {READY}{script}"))).await
}

/// Runs a line of shell code in a new session, and waits until it prints [`READY`].
async fn open(to: &Destination, line: &str) -> Result<UnixStream, String> {
    let room = with_room(to).await?;
    let (mut session, mut stream) = Session::spawn(room.0.command(to, line), None)?;
    if session.announcement(&mut stream).await.is_err() {
        drop(stream);
        return Err(session.failure("").await);
    }
    tokio::spawn(async move {
        session.ended().await;
        drop(room);
    });
    Ok(stream)
}

fn as_root(script: &str) -> String {
    let script = BASE64_STANDARD.encode(script);
    let run = session::as_root(r#"sh -c "$script" sh "$3""#, "sh -c :");
    format!("set -- $SSH_CONNECTION; script=$(echo {script} | base64 -d); {run}")
}

/// Runs a script as root, and returns its standard output. `input` is its standard input. It gets
/// the address at which the machine was reached as `$1`.
pub async fn run(to: &Destination, script: &str, input: Stdio) -> Result<String, String> {
    let (login, _permit) = with_room(to).await?;
    let child = login
        .command(to, &as_root(script))
        .stdin(input)
        .stdout(Stdio::piped())
        .spawn();
    let mut child = child.map_err(|error| not_started(&error))?;
    let mut messages = Messages::new(child.stderr.take(), None);
    let mut text = Vec::new();
    if let Some(output) = child.stdout.take() {
        let _ = messages
            .during(output.take(TEXT_MAX).read_to_end(&mut text))
            .await;
    }
    match messages.during(child.wait()).await {
        Ok(status) if status.success() => Ok(String::from_utf8_lossy(&text).into_owned()),
        status => Err(messages.failure(status.ok(), "").await),
    }
}
