//! The unix sockets of the API.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use futures::stream::{Stream, StreamExt as _, select};
use nix::unistd::{Gid, Group, chown};
use swarm_identity::{Connection, LocalListener, Tunnel};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::hijack_gate::HijackGate;
use crate::server::Client;

/// Group that owns the Docker sockets, if it exists. As with Docker, its members are effectively
/// root.
const GROUP: &str = "docker";

/// Name of the gRPC socket, in the run directory.
pub const GRPC_SOCKET: &str = "swarm.sock";
/// Name of the socket for this node's Docker API, in the run directory.
pub const NODE_SOCKET: &str = "docker.sock";
/// Name of the socket for the cluster-wide Docker API, in the run directory.
pub const CLUSTER_SOCKET: &str = "cluster.sock";

/// Binds a unix socket for the Docker API.
///
/// # Errors
/// Fails if the socket cannot be bound, or its group cannot be set.
pub async fn listen(path: &Path) -> io::Result<LocalListener> {
    let listener = LocalListener::bind(path).await?;
    if let Ok(Some(group)) = Group::from_name(GROUP) {
        chown(path, None, Some(group.gid))?;
        if let Some(dir) = path.parent() {
            admit(dir, group.gid)?;
        }
    }
    Ok(listener)
}

/// Accepts Docker API clients on a unix socket.
pub fn local(socket: LocalListener) -> impl Stream<Item = io::Result<Client>> {
    let client = |connection: Connection| {
        let principal = connection.info().principal.clone();
        let gone = connection.hung_up();
        let connection = HijackGate::new(connection, Connection::as_unix);
        let client = match gone {
            Some(gone) => Client::with_disconnect_signal(connection, gone),
            None => Client::new(connection),
        };
        client.with_principal(principal)
    };
    socket
        .incoming()
        .map(move |connection| connection.map(client))
}

/// Merges the connections to this node's Docker API from the unix socket, from tunnels opened by
/// managers, and from this process.
pub fn incoming(
    socket: LocalListener,
    managers: mpsc::Receiver<Tunnel>,
    own: mpsc::Receiver<DuplexStream>,
) -> impl Stream<Item = io::Result<Client>> {
    let managers = ReceiverStream::new(managers).map(|tunnel| Ok(Client::new(tunnel)));
    let own = ReceiverStream::new(own).map(|near| Ok(Client::new(near)));
    select(local(socket), select(managers, own))
}

/// Lets `group` reach the sockets in `dir` without listing it. Leaves the directory alone unless
/// swarmd has made it private.
fn admit(dir: &Path, group: Gid) -> io::Result<()> {
    if !matches!(fs::metadata(dir)?.mode() & 0o7777, 0o700 | 0o710) {
        return Ok(());
    }
    chown(dir, None, Some(group))?;
    fs::set_permissions(dir, Permissions::from_mode(0o710))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_private_directory_is_opened_to_the_group() {
        for (before, after) in [(0o700, 0o710), (0o755, 0o755), (0o1777, 0o1777)] {
            let dir = tempfile::tempdir().unwrap();
            fs::set_permissions(&dir, Permissions::from_mode(before)).unwrap();
            admit(dir.path(), Gid::effective()).unwrap();
            assert_eq!(fs::metadata(&dir).unwrap().mode() & 0o7777, after);
        }
    }
}
