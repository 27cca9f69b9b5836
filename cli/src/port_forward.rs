//! `swarm port-forward`: listens on loopback, and carries each connection to a port of a task.
//!
//! Each one takes the path of `exec` on a connection of its own. It is therefore authorized and
//! audited by itself, and neither its failure nor a reader that pauses affects the others.

mod tunnel;

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures::StreamExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::wrappers::TcpListenerStream;

use self::tunnel::Tunnel;
use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failure::Result;
use crate::{locate, output, retry};

/// Maximum number of ports per command.
const PORTS_MAX: usize = 64;
/// Maximum number of connections at once, which is half of what a node accepts through the relay.
const CONNECTIONS_MAX: usize = 128;
/// Maximum number of tasks that are tried for one connection.
const ATTEMPTS_MAX: usize = 3;
/// Timeout for reaching one task.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Forward local TCP ports to a service's tasks
#[derive(clap::Args, Debug)]
pub struct PortForward {
    /// Service, or one of its slots, such as web.2
    service: String,
    /// Port of the task, optionally after another port for 127.0.0.1 (0 = any free port)
    #[arg(required = true, value_name = "[LOCAL:]PORT", value_parser = mapping)]
    mappings: Vec<Mapping>,
}

#[derive(Clone, Copy, Debug)]
struct Mapping {
    local: u16,
    remote: u16,
}

fn mapping(text: &str) -> std::result::Result<Mapping, &'static str> {
    let text = text.strip_suffix("/tcp").unwrap_or(text);
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (local.parse::<u16>(), remote.parse::<u16>()) {
        (Ok(local), Ok(remote)) if remote > 0 => Ok(Mapping { local, remote }),
        _ => Err(
            "must be PORT or LOCAL:PORT, with TCP ports from 1 to 65535 and no address; LOCAL may be 0",
        ),
    }
}

/// Forwards connections until a signal ends the process.
pub async fn run(flags: PortForward, target: &Target) -> Result {
    if flags.mappings.len() > PORTS_MAX {
        return Err(format!("too many ports: specify at most {PORTS_MAX}").into());
    }
    let service = flags.service.as_str();
    let daemon = Daemon::connect(target).await?;
    let destination = &Destination {
        service,
        target,
        daemon,
    };
    destination.open(Tunnel::CHECK_ONLY).await?;
    let (mut listeners, mut lines) = (Vec::new(), Vec::new());
    for &Mapping { local, remote } in &flags.mappings {
        let failed = |error: std::io::Error| {
            format!(
                "cannot listen on 127.0.0.1:{local}: {error}: choose another local port, or 0:{remote} for any free one"
            )
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local))
            .await
            .map_err(failed)?;
        let addr = listener.local_addr().map_err(failed)?;
        lines.push(format!("Forwarding {addr} to {service}:{remote}"));
        // Some clients try only the IPv6 address of `localhost`, which a machine may lack.
        let ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, addr.port())).await;
        if ipv6
            .as_ref()
            .is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
        {
            output::warn(&format!(
                "WARNING: another program listens on [::1]:{}: connect to {addr}, not to localhost",
                addr.port()
            ));
        }
        for listener in [listener].into_iter().chain(ipv6) {
            listeners.push(TcpListenerStream::new(listener).map(move |client| (client, remote)));
        }
    }
    output::lines(lines)?;
    futures::stream::select_all(listeners)
        .for_each_concurrent(CONNECTIONS_MAX, |(client, port)| async move {
            match client {
                Ok(client) => destination.serve(client, port).await,
                Err(error) => {
                    output::warn_once(&format!("cannot accept a connection: {error}"));
                    tokio::time::sleep(retry::PAUSE).await;
                }
            }
        })
        .await;
    Ok(())
}

/// The service or slot that receives the connections.
struct Destination<'a> {
    service: &'a str,
    target: &'a Target,
    /// Used only to look up tasks.
    daemon: Daemon,
}

impl Destination<'_> {
    /// Connects to `port` of the first running task that accepts.
    async fn open(&self, port: u16) -> Result<Tunnel> {
        let service = self.service;
        let tasks = locate::running_tasks(service, self.target, &self.daemon).await?;
        let mut opened: Result<Tunnel> = Err(format!(
            "{service} has no running task: `swarm why {service}` shows the reason"
        )
        .into());
        for (task, target) in tasks.iter().take(ATTEMPTS_MAX) {
            let attempt = tokio::time::timeout(OPEN_TIMEOUT, Tunnel::open(target, task, port));
            opened = attempt.await.unwrap_or_else(|_| {
                Err(format!("the node of task {task} does not respond: see `swarm status`").into())
            });
            if opened.is_ok() {
                break;
            }
        }
        opened
    }

    async fn serve(&self, mut client: TcpStream, port: u16) {
        let result = match self.open(port).await {
            Ok(tunnel) => tunnel.relay(&mut client).await,
            Err(failure) => Err(failure),
        };
        if let Err(failure) = result {
            // Reset the connection, so that the client does not take partial data for complete.
            let _ = client.set_zero_linger();
            let (service, why) = (self.service, failure.reason());
            output::warn(&format!("a connection to {service}:{port} failed: {why}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapping_has_tcp_ports_and_no_address() {
        let ports = |text| mapping(text).ok().map(|it| (it.local, it.remote));
        assert_eq!(ports("80"), Some((80, 80)));
        assert_eq!(ports("0:80/tcp"), Some((0, 80)));
        for text in ["", "0", "80:0", "65536", "53/udp", "0.0.0.0:1:2", "1:db:2"] {
            assert_eq!(ports(text), None, "{text}");
        }
    }
}
