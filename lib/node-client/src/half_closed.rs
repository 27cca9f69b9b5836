//! Notices that a client has disconnected after it had closed its input.
//!
//! Such a client still reads, so the end of its input says nothing. TCP has no second signal to wait
//! for, but on every connection of the Docker API, an empty write fails once the peer is gone.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::SetOnce;

use crate::Io;

/// The time without output after which a half-closed connection is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum bytes copied at once.
const CHUNK_MAX: usize = 64 << 10;

/// Whether a client has closed its input.
#[derive(Debug, Default)]
pub struct HalfClose(SetOnce<()>);

impl HalfClose {
    /// Records that the input has ended, and that none of it can be lost any more.
    pub fn set(&self) {
        let _ = self.0.set(());
    }

    /// Waits for the next `output` for `client`.
    ///
    /// # Errors
    /// Fails if the client has closed its input and then disconnected.
    pub async fn unless_gone<T>(
        &self,
        client: &mut (impl AsyncWrite + Unpin),
        output: impl Future<Output = T>,
    ) -> io::Result<T> {
        let gone = async {
            self.0.wait().await;
            loop {
                tokio::time::sleep(PROBE_INTERVAL).await;
                if let Err(error) = client.write(&[]).await {
                    return error;
                }
            }
        };
        tokio::select! {
            biased;
            output = output => Ok(output),
            error = gone => Err(error),
        }
    }
}

/// Copies bytes in both directions until both have ended. Either side may half-close first.
///
/// # Errors
/// Fails if either side disconnects before that.
pub async fn splice(client: impl Io, node: impl Io) -> io::Result<()> {
    let (from_client, mut to_client) = tokio::io::split(client);
    let (mut from_node, mut to_node) = tokio::io::split(node);
    let half_close = HalfClose::default();
    let input = async {
        let mut from_client = BufReader::with_capacity(CHUNK_MAX, from_client);
        tokio::io::copy_buf(&mut from_client, &mut to_node).await?;
        to_node.shutdown().await.map(|()| half_close.set())
    };
    let output = async {
        let mut chunk = Vec::with_capacity(CHUNK_MAX);
        loop {
            chunk.clear();
            let next = from_node.read_buf(&mut chunk);
            if half_close.unless_gone(&mut to_client, next).await?? == 0 {
                return to_client.shutdown().await;
            }
            to_client.write_all(&chunk).await?;
            to_client.flush().await?;
        }
    };
    tokio::try_join!(input, output).map(drop)
}
