//! Writes one object in parts. It appears only when all of it has arrived.

use std::io::{self, Write};
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use reqwest::header::CONTENT_LENGTH;
use tokio::sync::{mpsc, oneshot};

use crate::client::{Body, Client, header};
use crate::error::Failure;
use crate::responses;

/// S3's lowest size of any part but the last, in bytes.
const PART_MIN: u64 = 5 << 20;
/// S3's highest size of a part, in bytes.
const PART_MAX: u64 = 5 << 30;
/// S3's maximum number of parts.
const PARTS_MAX: u16 = 10_000;
/// The number of parts that the expected size may take. The rest is for an object that grows.
const PARTS_PLANNED: u64 = 8000;
/// The same for the providers that allow only 1,000 parts.
const PARTS_PREFERRED: u64 = 900;
/// The largest part that is held in memory for the sake of those providers, in bytes.
const PART_PREFERRED_MAX: u64 = 64 << 20;
/// Parts that are sent at the same time.
const IN_FLIGHT: usize = 3;

struct Part {
    body: Body,
    is_last: bool,
}

/// An object that is being written. Dropping it without [`Self::finish`] aborts the upload. Writing
/// blocks, so it must not happen on the runtime's threads.
pub struct Upload {
    parts: mpsc::Sender<Part>,
    outcome: Option<oneshot::Receiver<io::Result<()>>>,
    buffer: Vec<u8>,
    /// The size of the part in `buffer`, and of those that follow.
    part_size: u64,
    sent_parts: u64,
}

impl Upload {
    pub(crate) fn start(client: Arc<Client>, key: String) -> Self {
        let ((parts, mut queue), (report, outcome)) = (mpsc::channel(1), oneshot::channel());
        tokio::spawn(async move { drop(report.send(store(&client, &key, &mut queue).await)) });
        Self {
            parts,
            outcome: Some(outcome),
            buffer: Vec::new(),
            part_size: PART_MIN,
            sent_parts: 0,
        }
    }

    /// Says how large the object will be, in bytes, so that it fits into S3's number of parts. Has
    /// no effect after the first part, because some servers need parts of one size.
    pub fn expect(&mut self, size: u64) {
        if self.sent_parts == 0 {
            self.part_size = self.part_size.max(part_size(size));
        }
    }

    /// Sends the rest, and waits until the object is stored.
    ///
    /// # Errors
    /// Fails if a request does. An earlier object of that name is then unchanged.
    pub fn finish(mut self) -> io::Result<()> {
        self.send(true)?;
        self.outcome()
    }

    fn send(&mut self, is_last: bool) -> io::Result<()> {
        let body = Body::new(std::mem::take(&mut self.buffer));
        if self.parts.blocking_send(Part { body, is_last }).is_err() {
            return self.outcome().and(Err(aborted()));
        }
        self.sent_parts += 1;
        // The object is far larger than expected.
        if self.sent_parts >= 9000 && self.sent_parts.is_multiple_of(200) {
            self.part_size = (self.part_size * 2).min(PART_MAX);
        }
        Ok(())
    }

    fn outcome(&mut self) -> io::Result<()> {
        let outcome = self.outcome.take().ok_or_else(aborted)?;
        outcome.blocking_recv().map_err(|_| aborted())?
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A full part waits for more data, so that the last one is never empty.
        if self.buffer.len() as u64 >= self.part_size && !bytes.is_empty() {
            self.send(false)?;
            self.buffer.reserve_exact(self.part_size as usize);
        }
        let count = bytes.len().min(self.part_size as usize - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn part_size(object_size: u64) -> u64 {
    let preferred = (object_size / PARTS_PREFERRED).clamp(PART_MIN, PART_PREFERRED_MAX);
    (object_size / PARTS_PLANNED).clamp(preferred, PART_MAX)
}

fn aborted() -> io::Error {
    io::Error::other("the upload was aborted")
}

async fn store(client: &Client, key: &str, parts: &mut mpsc::Receiver<Part>) -> io::Result<()> {
    let first = parts.recv().await.ok_or_else(aborted)?;
    if first.is_last {
        put(client, key, &first.body).await
    } else {
        in_parts(client, key, first, parts).await
    }
}

/// Stores an object with one request.
pub(crate) async fn put(client: &Client, key: &str, body: &Body) -> io::Result<()> {
    let action = || client.bucket().put_object(Some(&client.credentials), key);
    client
        .call(|| client.request_with(action(), body))
        .await
        .map(drop)
}

/// Stores a small object with the requests of a large one.
pub(crate) async fn in_one_part(client: &Client, key: &str, body: Body) -> io::Result<()> {
    let (is_last, (_, mut none)) = (true, mpsc::channel(1));
    in_parts(client, key, Part { body, is_last }, &mut none).await
}

async fn in_parts(
    client: &Client,
    key: &str,
    first: Part,
    parts: &mut mpsc::Receiver<Part>,
) -> io::Result<()> {
    let credentials = Some(&client.credentials);
    let create = || {
        let request = client.request(&client.bucket().create_multipart_upload(credentials, key));
        request.header(CONTENT_LENGTH, 0)
    };
    let id = &responses::upload_id(&client.call(create).await?.1)?;
    let stored = async {
        let tags = send_parts(client, key, id, first, parts).await?;
        complete(client, key, id, &tags).await
    };
    let stored = stored.await;
    if stored.is_err() {
        // One attempt only: a lifecycle rule of the bucket can remove what remains.
        let abort = client.request(&client.bucket().abort_multipart_upload(credentials, key, id));
        let _ = client.send(abort).await;
    }
    stored
}

/// Sends all parts, and returns their entity tags.
async fn send_parts(
    client: &Client,
    key: &str,
    id: &str,
    first: Part,
    parts: &mut mpsc::Receiver<Part>,
) -> io::Result<Vec<String>> {
    let send = |number: u16, body: Body| async move {
        let part = || {
            client
                .bucket()
                .upload_part(Some(&client.credentials), key, number, id)
        };
        let (headers, _) = client.call(|| client.request_with(part(), &body)).await?;
        let tag = header(&headers, "etag");
        tag.ok_or_else(|| io::Error::from(Failure::Invalid("a part has no ETag".to_owned())))
    };
    let (mut sending, mut tags) = (FuturesOrdered::new(), Vec::new());
    let (mut count, mut has_all) = (1, first.is_last);
    sending.push_back(send(count, first.body));
    while !has_all || !sending.is_empty() {
        tokio::select! {
            Some(tag) = sending.next() => tags.push(tag?),
            part = parts.recv(), if !has_all && sending.len() < IN_FLIGHT => {
                let part = part.ok_or_else(aborted)?;
                if count == PARTS_MAX {
                    return Err(io::Error::other(format!("the object needs more than S3's {PARTS_MAX} parts")));
                }
                (count, has_all) = (count + 1, part.is_last);
                sending.push_back(send(count, part.body));
            }
        }
    }
    Ok(tags)
}

async fn complete(client: &Client, key: &str, id: &str, tags: &[String]) -> io::Result<()> {
    let (bucket, credentials) = (client.bucket(), Some(&client.credentials));
    let parts = tags.iter().map(String::as_str);
    let action = bucket.complete_multipart_upload(credentials, key, id, parts);
    let list = action.clone().body().map_err(io::Error::other)?;
    let build = || client.request(&action).body(list.clone());
    let error = match client.call(build).await {
        Ok((_, body)) if responses::is_completion(&body) => return Ok(()),
        Ok(_) => Failure::Invalid("it does not confirm the upload".to_owned()).into(),
        Err(error) => error,
    };
    // An attempt may have succeeded although its response was lost.
    let head = || client.request(&bucket.head_object(credentials, key));
    let is_ours = |tag: String| Some(tag.trim_matches('"')) == tag_of_whole(tags).as_deref();
    if error.kind() == io::ErrorKind::HostUnreachable {
        return Err(error);
    }
    match client.call(head).await {
        Ok((headers, _)) if header(&headers, "etag").is_some_and(is_ours) => Ok(()),
        _ => Err(error),
    }
}

/// Returns the entity tag that S3 gives an object whose parts have these.
fn tag_of_whole(tags: &[String]) -> Option<String> {
    use md5::Digest as _;
    let mut digest = md5::Md5::new();
    for tag in tags {
        digest.update(
            u128::from_str_radix(tag.trim_matches('"'), 16)
                .ok()?
                .to_be_bytes(),
        );
    }
    let whole = u128::from_be_bytes(digest.finalize().into());
    Some(format!("{whole:032x}-{}", tags.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_has_at_most_1000_parts_while_those_fit_into_memory() {
        let parts = |gib: u64| (gib << 30).div_ceil(part_size(gib << 30));
        assert!([1, 5, 39, 56].map(parts).iter().all(|it| *it <= 901));
        assert!(parts(4000) <= 8001 && part_size(400 << 30) == PART_PREFERRED_MAX);
    }
}
