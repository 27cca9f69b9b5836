//! Reads one object, and continues where a connection broke.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use reqwest::StatusCode;
use reqwest::header::{IF_MATCH, RANGE};
use tokio::sync::mpsc;

use crate::client::{Attempts, Client, chunk, header};
use crate::error::Failure;

/// Chunks that may be received ahead of the reader.
const QUEUE: usize = 8;

/// An empty chunk marks the end.
type Sender = mpsc::Sender<io::Result<Bytes>>;

/// The content of an object. Reading blocks, so it must not happen on the runtime's threads.
pub struct Download {
    chunks: mpsc::Receiver<io::Result<Bytes>>,
    current: Bytes,
    has_ended: bool,
}

impl Download {
    pub(crate) fn start(client: Arc<Client>, key: String) -> Self {
        let (sender, chunks) = mpsc::channel(QUEUE);
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                last = receive(&client, &key, &sender) => drop(sender.send(last.map(|()| Bytes::new())).await),
            }
        });
        Self {
            chunks,
            current: Bytes::new(),
            has_ended: false,
        }
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() && !self.has_ended {
            let next = self.chunks.blocking_recv();
            self.current = next.ok_or_else(|| io::Error::other("the download was aborted"))??;
            self.has_ended = self.current.is_empty();
        }
        let count = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

async fn receive(client: &Client, key: &str, to: &Sender) -> io::Result<()> {
    let (mut attempts, mut offset, mut version) = (Attempts::new(), 0_u64, None::<String>);
    loop {
        let start = offset;
        let mut request =
            client.request(&client.bucket().get_object(Some(&client.credentials), key));
        if start > 0 {
            request = request.header(RANGE, format!("bytes={start}-"));
        }
        if let Some(version) = &version {
            request = request.header(IF_MATCH, version);
        }
        let attempt = async {
            let mut response = client.send(request).await?;
            // A server may ignore the range, and start again.
            let mut repeated = match response.status() {
                StatusCode::PARTIAL_CONTENT => 0,
                _ => start,
            };
            let tag = header(response.headers(), "etag");
            if tag.is_some() && start > 0 && tag != version {
                return Err(Failure::of_response(412, None, ""));
            }
            version = tag;
            while let Some(mut bytes) = chunk(&mut response).await? {
                let skipped = repeated.min(bytes.len() as u64);
                bytes.advance(skipped as usize);
                (repeated, offset) = (repeated - skipped, offset + bytes.len() as u64);
                if !bytes.is_empty() {
                    let _ = to.send(Ok(bytes)).await;
                }
            }
            Ok(())
        };
        let Err(failure) = attempt.await else {
            return Ok(());
        };
        if offset > start {
            attempts = Attempts::new();
        }
        attempts.pause(client, failure).await?;
    }
}
