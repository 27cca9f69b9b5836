//! Drives `probe.py` on one machine: `describe`, `listen` and `send`, once each and in this order.
//!
//! It is a script because the test precedes the installation, and members may run an older release.
//! ufw, firewalld and cloud-init all depend on Python.

use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use super::paths::{Firewall, Host, Path, Purpose};
use crate::ssh::{self, Destination};

const SCRIPT: &str = concat!(
    "export LC_ALL=C PATH=\"$PATH:/usr/sbin:/sbin\"\n",
    "exec \"$(command -v python3 || echo /usr/libexec/platform-python)\" -I -c '",
    include_str!("probe.py"),
    "'"
);
/// Maximum size of a response, in bytes.
const RESPONSE_MAX: u64 = 1 << 20;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A machine's network settings.
#[derive(Default, Deserialize)]
pub struct Description {
    /// Its addresses, each after the name of its interface.
    pub addresses: Vec<(String, IpAddr)>,
    /// The source address of its route to the manager.
    pub source: Option<IpAddr>,
    pub firewall: Option<Firewall>,
}

/// What a machine has observed, by the index of the path.
#[derive(Deserialize)]
pub struct Observed {
    pub connected: Vec<usize>,
    /// With the source address.
    pub arrived: Vec<(usize, IpAddr)>,
}

/// A running script. Its methods return `None` if it has failed.
pub struct Probe(BufReader<UnixStream>);

impl Probe {
    /// Starts the script by SSH, or else on this machine.
    pub async fn start(machine: Option<&Destination>) -> Option<Self> {
        let stream = match machine {
            Some(machine) => ssh::start(machine, SCRIPT).await.ok()?,
            None => start_here().ok()?,
        };
        Some(Self(BufReader::new(stream)))
    }

    async fn call<T: DeserializeOwned>(&mut self, request: Value) -> Option<T> {
        self.0
            .write_all(format!("{request}\n").as_bytes())
            .await
            .ok()?;
        serde_json::from_str(&self.line().await?).ok()
    }

    async fn line(&mut self) -> Option<String> {
        let (mut limited, mut line) = ((&mut self.0).take(RESPONSE_MAX), String::new());
        tokio::time::timeout(RESPONSE_TIMEOUT, limited.read_line(&mut line))
            .await
            .ok()?
            .ok()?;
        Some(line)
    }

    /// Reads the machine's settings.
    pub async fn describe(&mut self, manager: Option<IpAddr>) -> Option<Description> {
        self.call(json!({ "toward": manager })).await
    }

    /// Starts to receive on the paths that lead to the host `own`.
    pub async fn listen(
        &mut self,
        token: &str,
        own: usize,
        hosts: &[Host],
        paths: &[Path],
    ) -> Option<()> {
        let (mut tcp, mut udp, mut expected) = (Vec::new(), false, Vec::new());
        for (index, path) in paths.iter().enumerate().filter(|(_, path)| path.to == own) {
            expected.push(index);
            if path.purpose.is_udp() {
                udp = true;
            } else if hosts[own].is_new && !tcp.contains(&path.port) {
                tcp.push(path.port);
            }
        }
        let address = hosts[own].address;
        self.call(json!({
            "token": token, "address": address, "tcp": tcp, "udp": udp, "expected": expected,
        }))
        .await
    }

    /// Sends on the paths from the host `own`, and waits a few seconds for those to it.
    pub async fn send(
        &mut self,
        token: &str,
        own: usize,
        hosts: &[Host],
        paths: &[Path],
    ) -> Option<Observed> {
        let (mut tcp, mut udp, mut awaited) = (Vec::new(), Vec::new(), Vec::new());
        for (index, path) in paths.iter().enumerate() {
            let to = &hosts[path.to];
            if path.from == own && path.purpose.is_udp() {
                let addresses = [Some(to.address), to.data_address].into_iter().flatten();
                udp.extend(addresses.map(|address| (index, address, path.port)));
            } else if path.from == own {
                let is_probe = to.is_new && path.purpose == Purpose::Control;
                tcp.push((index, to.address, path.port, is_probe));
            } else if path.to == own && path.purpose.is_udp() {
                awaited.push(index);
            }
        }
        self.call(json!({ "token": token, "tcp": tcp, "udp": udp, "awaited": awaited }))
            .await
    }

    /// Waits until the script has exited and released its ports.
    pub async fn stop(mut self) {
        let _ = self.0.shutdown().await;
        self.line().await;
    }
}

fn start_here() -> std::io::Result<UnixStream> {
    let (near, far) = std::os::unix::net::UnixStream::pair()?;
    near.set_nonblocking(true)?;
    tokio::process::Command::new("/bin/sh")
        .args(["-c", SCRIPT])
        .stdin(OwnedFd::from(far.try_clone()?))
        .stdout(OwnedFd::from(far))
        .stderr(Stdio::null())
        .spawn()?;
    UnixStream::from_std(near)
}
