//! Mutual TLS between two nodes of any role, for bulk data.
//!
//! The handshakes run over a stream that the caller supplies, and have no timeout of their own.

use std::io;
use std::sync::Arc;

use rustls::CommonState;
use rustls_pki_types::ServerName;
use swarm_proto::NodeId;
use swarm_proto::defaults::ROLE_MANAGER;
use tokio::io::BufReader;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{Identity, root_store};
use crate::cert::Leaf;
use crate::net::{BoxStream, prepare_for_bulk};
use crate::verify;

/// Bytes of ciphertext per system call. By default, rustls reads 4 KiB at a time.
const BUFFER: usize = 256 << 10;

impl Identity {
    /// Performs the client side of a handshake with the node `server`.
    ///
    /// # Errors
    /// Fails if the handshake fails or the peer is another node.
    pub async fn connect_node(&self, stream: BoxStream, server: &str) -> io::Result<BoxStream> {
        let live = self.live.load_full();
        let roots = root_store(&live.material.root_pem).map_err(io::Error::other)?;
        let verifier = verify::nodes(roots).map_err(io::Error::other)?;
        let mut config = (*live.client).clone();
        config.dangerous().set_certificate_verifier(verifier);
        let name = ServerName::try_from(ROLE_MANAGER).expect("a constant DNS name");
        let connector = TlsConnector::from(Arc::new(config));
        let mut stream = connector.connect(name, buffered(stream)?).await?;
        let (_, tls) = stream.get_mut();
        tls.set_buffer_limit(Some(BUFFER));
        match self.peer_node(tls)? {
            peer if *peer == *server => Ok(Box::new(stream)),
            peer => Err(denied(format!("the peer is node {peer}, not {server}"))),
        }
    }

    /// Performs the server side of a handshake. Returns the client's node ID, which the caller must
    /// check.
    ///
    /// # Errors
    /// Fails if the handshake fails or the client is not a node of this cluster.
    pub async fn accept_node(&self, stream: BoxStream) -> io::Result<(NodeId, BoxStream)> {
        let acceptor = TlsAcceptor::from(self.server_config());
        let stream = acceptor.accept(buffered(stream)?).await?;
        Ok((self.peer_node(stream.get_ref().1)?, Box::new(stream)))
    }

    fn peer_node(&self, tls: &CommonState) -> io::Result<NodeId> {
        let der = tls.peer_certificates().and_then(<[_]>::first);
        let der = der.ok_or_else(|| denied("the peer has no certificate".to_owned()))?;
        let peer = Leaf::from_der(der).map_err(io::Error::other)?.identity;
        if peer.cluster_id != self.cluster_id() {
            return Err(denied(format!("{peer} belongs to another cluster")));
        }
        Ok(peer.node_id)
    }
}

fn buffered(stream: BoxStream) -> io::Result<BufReader<BoxStream>> {
    prepare_for_bulk(&stream)?;
    Ok(BufReader::with_capacity(BUFFER, stream))
}

fn denied(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use swarm_proto::v1::NodeRole;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::RootCa;
    use crate::testing::material;

    /// Returns the client's ID as the server sees it, if both sides accept the other.
    async fn handshake(client: &Identity, server: &Identity, expected: &str) -> Option<NodeId> {
        let (near, far) = tokio::io::duplex(BUFFER);
        let (connected, accepted) = tokio::join!(
            client.connect_node(Box::new(near), expected),
            server.accept_node(Box::new(far)),
        );
        connected.and(accepted).ok().map(|(client, _)| client)
    }

    #[tokio::test]
    async fn both_ends_send_keep_alive_probes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (far, _) = listener.accept().await.unwrap();
        let sockets = [&near, &far].map(|end| rustix::io::dup(end).unwrap());
        let root = RootCa::create(SystemTime::now()).unwrap();
        let node = Identity::new(material(&root, "w", NodeRole::Worker)).unwrap();
        tokio::try_join!(
            node.connect_node(Box::new(near), "w"),
            node.accept_node(Box::new(far)),
        )
        .unwrap();
        for socket in sockets {
            assert!(rustix::net::sockopt::socket_keepalive(socket).unwrap());
        }
    }

    #[tokio::test]
    async fn only_the_expected_node_of_the_same_root_is_accepted() {
        let [root, other] = [(); 2].map(|()| RootCa::create(SystemTime::now()).unwrap());
        let node = |root, id, role| Identity::new(material(root, id, role)).unwrap();
        let worker = node(&root, "w", NodeRole::Worker);
        let manager = node(&root, "m", NodeRole::Manager);
        let stranger = node(&other, "w", NodeRole::Worker);
        assert_eq!(handshake(&worker, &manager, "m").await, Some("w".into()));
        assert_eq!(handshake(&manager, &worker, "w").await, Some("m".into()));
        assert_eq!(handshake(&manager, &worker, "x").await, None);
        assert_eq!(handshake(&manager, &stranger, "w").await, None);
        assert_eq!(handshake(&stranger, &manager, "m").await, None);
    }
}
