//! Relays the TCP connections of one port.

use std::io;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::timing::{PROXY_ACCEPT_RETRY, PROXY_CONNECT_TIMEOUT, PROXY_KEEPALIVE};

/// Maximum number of connections of one port, so that it cannot take all sockets of the node.
const CONNECTIONS_MAX: usize = 8192;
/// Size of a connection's buffer for each direction, in bytes.
const BUFFER: usize = 16 << 10;

/// Accepts connections until it is dropped. Accepted connections continue afterwards. Each holds
/// two permits of `sockets`; one that exceeds a limit is reset.
pub async fn serve(listener: TcpListener, upstream: SocketAddrV4, sockets: Arc<Semaphore>) {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok((client, _)) = listener.accept().await else {
            sleep(PROXY_ACCEPT_RETRY).await;
            continue;
        };
        let permits = (
            Arc::clone(&connections).try_acquire_owned(),
            Arc::clone(&sockets).try_acquire_many_owned(2),
        );
        if let (Ok(()), (Ok(connection), Ok(sockets))) = (configure(&client), permits) {
            tokio::spawn(async move {
                // Both peers learn of an error through the reset.
                let _ = relay(client, upstream).await;
                drop((connection, sockets));
            });
        }
    }
}

/// Copies data both ways until both peers have closed their side. An error resets both.
async fn relay(mut client: TcpStream, upstream: SocketAddrV4) -> io::Result<()> {
    let mut backend = timeout(PROXY_CONNECT_TIMEOUT, TcpStream::connect(upstream)).await??;
    configure(&backend)?;
    // The first stream is read first, so a response is passed on even if a reset follows it.
    copy_bidirectional_with_sizes(&mut backend, &mut client, BUFFER, BUFFER).await?;
    for stream in [&client, &backend] {
        sockopt::set_socket_linger(stream, None)?;
    }
    Ok(())
}

/// Enables keep-alive, and makes closing the stream send a reset. A peer must not mistake a failed
/// relay, or a killed proxy, for the end of the data.
fn configure(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_linger(stream, Some(Duration::ZERO))?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PROXY_KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(stream, PROXY_KEEPALIVE)?;
    stream.set_nodelay(true)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use tokio::io::AsyncReadExt as _;

    use super::*;

    async fn is_reset(stream: &mut TcpStream) -> bool {
        let read = stream.read(&mut [0]).await;
        read.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset)
    }

    #[tokio::test]
    async fn a_connection_beyond_the_limit_is_reset_and_a_reset_is_passed_on() {
        let bind = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
        let (listener, backend) = (bind().await.unwrap(), bind().await.unwrap());
        let at: SocketAddr = listener.local_addr().unwrap();
        let upstream = SocketAddrV4::new(Ipv4Addr::LOCALHOST, backend.local_addr().unwrap().port());
        let sockets = Arc::new(Semaphore::new(2));
        tokio::spawn(serve(listener, upstream, Arc::clone(&sockets)));

        let mut first = TcpStream::connect(at).await.unwrap();
        let (served, _) = backend.accept().await.unwrap();
        assert!(is_reset(&mut TcpStream::connect(at).await.unwrap()).await);
        configure(&served).unwrap();
        drop(served);
        assert!(is_reset(&mut first).await);
        drop(sockets.acquire_many(2).await.unwrap());
    }
}
