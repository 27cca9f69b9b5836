//! Talks to systemd, if it runs swarmd.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use tokio::process::Command;
use tokio::time::timeout;

use crate::timing::UNRESPONSIVE_AFTER;

const UNIT: &str = "swarmd.service";

/// Sends a message such as "READY=1", if `NOTIFY_SOCKET` is set.
pub(super) fn notify(message: &str) -> std::io::Result<()> {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else {
        return Ok(());
    };
    let address = match path.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(&path)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address)?;
    Ok(())
}

/// Stops the unit of the process `pid` if that is ours, since systemd would restart the process.
pub(super) async fn stop_unit_of(pid: i32) -> anyhow::Result<()> {
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    if !groups
        .lines()
        .any(|line| line.split('/').any(|part| part == UNIT))
    {
        return Ok(());
    }
    let status = Command::new("systemctl")
        .args(["stop", UNIT])
        .status()
        .await;
    anyhow::ensure!(
        status.is_ok_and(|status| status.success()),
        "cannot stop {UNIT}, which would undo this command: run `systemctl stop swarmd`, then try again"
    );
    Ok(())
}

/// Whether systemd is shutting the host down.
pub(super) async fn is_stopping() -> bool {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return false;
    }
    let output = Command::new("systemctl")
        .arg("is-system-running")
        .env_remove("NOTIFY_SOCKET")
        .kill_on_drop(true)
        .output();
    matches!(timeout(UNRESPONSIVE_AFTER, output).await, Ok(Ok(output)) if output.stdout == b"stopping\n")
}
