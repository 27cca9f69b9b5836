//! Streams one of the cluster's images as an OCI layout in a tar archive, for backups.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::json;
use swarm_image::{BlobError, BlobSource, BlobStream};
use swarm_image_format::digest::Hasher;
use swarm_image_format::document::{Document, NAME_ANNOTATION, OCI_INDEX, layout_path};
use swarm_image_format::{CHUNK_MAX, MAX_JSON};
use swarm_manager::Relay;
use swarm_manager::images::blob_relay;
use swarm_manager::images::sources::{self, Source};
use swarm_proto::v1::{BlobChunk, ClusterImage};
use swarm_store::State;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Size of a tar block in bytes.
const BLOCK: usize = 512;
/// Number of chunks that may wait for the reader.
const QUEUE: usize = 4;
/// How long a node may send nothing before the next one is asked.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The chunks of an archive. Only the one that completes it is marked as the last.
pub type Export = BoxStream<'static, Result<BlobChunk, Status>>;

/// Starts to export the image with the record `id`. Each blob comes from any node that has it, and
/// is verified.
///
/// # Errors
/// Fails if there is no such record. Every other error is an item of the stream.
pub fn export(state: &State, relay: &Relay, id: &str) -> Result<Export, Status> {
    let unknown = || Status::not_found("the cluster stores no such image: see `swarm image ls`");
    let image = ClusterImage::clone(
        state
            .image(id)
            .filter(|it| it.is_pushed())
            .ok_or_else(unknown)?,
    );
    let nodes = sources::holding(state, &image).into_iter().map(|source| {
        let hostname = state.hostname_of(&source.node_id).to_owned();
        let relay = relay.clone();
        (hostname, Relayed { relay, source })
    });
    let nodes = nodes.collect();
    Ok(export_from(image, nodes))
}

fn export_from<S: BlobSource + 'static>(image: ClusterImage, nodes: Vec<(String, S)>) -> Export {
    let (chunks, stream) = mpsc::channel(QUEUE);
    let writer = Writer {
        image,
        nodes,
        chunks,
    };
    tokio::spawn(async move {
        tokio::select! {
            () = writer.chunks.closed() => {}
            written = writer.archive() => if let Err(why) = written {
                let image = writer.image.short_reference();
                let status = Status::unavailable(format!("cannot read the image {image}: {why}"));
                let _ = writer.chunks.send(Err(status)).await;
            }
        }
    });
    ReceiverStream::new(stream).boxed()
}

/// The blobs on one node.
struct Relayed {
    relay: Relay,
    source: Source,
}

#[async_trait::async_trait]
impl BlobSource for Relayed {
    async fn open(&self, _: &str, digest: &str, offset: u64) -> Result<BlobStream, BlobError> {
        let chunks = blob_relay::read(&self.relay, &self.source, digest, offset).await?;
        let chunks = chunks.map_ok(|chunk| chunk.data);
        Ok(Box::pin(chunks.map_err(BlobError::from)))
    }
}

struct Writer<S> {
    image: ClusterImage,
    /// The nodes to ask, in order, with their hostnames.
    nodes: Vec<(String, S)>,
    chunks: mpsc::Sender<Result<BlobChunk, Status>>,
}

impl<S: BlobSource> Writer<S> {
    async fn archive(&self) -> Result<(), String> {
        let mut reader = self.reader(&self.image.digest, MAX_JSON);
        let mut bytes = Vec::new();
        while let Some(chunk) = reader.next().await? {
            bytes.extend_from_slice(&chunk);
        }
        let manifest =
            Document::parse(bytes).map_err(|error| format!("its manifest is invalid: {error}"))?;
        let mut entry = manifest.descriptor();
        entry
            .annotations
            .insert(NAME_ANNOTATION.to_owned(), self.image.name.clone());
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry]});
        for (path, data) in [
            ("oci-layout", &br#"{"imageLayoutVersion":"1.0.0"}"#[..]),
            ("index.json", index.to_string().as_bytes()),
            (&layout_path(&manifest.digest), &manifest.bytes),
        ] {
            self.begin_file(path, data.len() as u64).await?;
            self.send(Bytes::copy_from_slice(data)).await;
            self.end_file(data.len() as u64).await;
        }
        let mut written = BTreeSet::new();
        for blob in manifest.blobs() {
            if written.insert(&blob.digest) {
                self.blob(&blob.digest, blob.size).await?;
            }
        }
        let end = BlobChunk {
            data: vec![0; 2 * BLOCK].into(),
            compressed: false,
            last: true,
        };
        let _ = self.chunks.send(Ok(end)).await;
        Ok(())
    }

    async fn blob(&self, digest: &str, size: u64) -> Result<(), String> {
        self.begin_file(&layout_path(digest), size).await?;
        let mut reader = self.reader(digest, size);
        while let Some(chunk) = reader.next().await? {
            self.send(chunk).await;
        }
        if reader.offset != size {
            return Err(format!("its manifest has the wrong size for {digest}"));
        }
        self.end_file(size).await;
        Ok(())
    }

    fn reader<'a>(&'a self, digest: &'a str, size_max: u64) -> Reader<'a, S> {
        Reader {
            nodes: &self.nodes,
            digest,
            size_max,
            open: None,
            offset: 0,
            hash: Hasher::default(),
            reasons: String::new(),
        }
    }

    async fn begin_file(&self, path: &str, size: u64) -> Result<(), String> {
        let mut header = tar::Header::new_gnu();
        header
            .set_path(path)
            .map_err(|error| format!("it has an invalid digest: {error}"))?;
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(size);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_cksum();
        self.send(Bytes::copy_from_slice(header.as_bytes())).await;
        Ok(())
    }

    async fn end_file(&self, size: u64) {
        let padding = size.wrapping_neg() % BLOCK as u64;
        self.send(vec![0; padding as usize].into()).await;
    }

    async fn send(&self, mut data: Bytes) {
        while !data.is_empty() {
            let chunk = BlobChunk {
                data: data.split_to(data.len().min(CHUNK_MAX)),
                ..BlobChunk::default()
            };
            // The export is cancelled once the reader has left.
            let _ = self.chunks.send(Ok(chunk)).await;
        }
    }
}

/// Reads one blob. If a node fails, continues at the same offset on the next one.
struct Reader<'a, S> {
    /// The nodes that have not failed.
    nodes: &'a [(String, S)],
    digest: &'a str,
    size_max: u64,
    open: Option<BlobStream>,
    offset: u64,
    hash: Hasher,
    /// Why the other nodes have failed.
    reasons: String,
}

impl<S: BlobSource> Reader<'_, S> {
    /// Returns the next chunk, or `None` once the blob is complete and verified.
    async fn next(&mut self) -> Result<Option<Bytes>, String> {
        while let Some(((hostname, node), others)) = self.nodes.split_first() {
            let why = match timeout(STALL_TIMEOUT, self.read(node)).await {
                Ok(Ok(chunk)) => return self.verified(chunk),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "the transfer has stalled".to_owned(),
            };
            self.reasons += &format!("; {hostname}: {why}");
            (self.nodes, self.open) = (others, None);
        }
        Err(format!(
            "no reachable node has it: bring back a node that keeps it, or push it again{}",
            self.reasons
        ))
    }

    async fn read(&mut self, node: &S) -> Result<Option<Bytes>, BlobError> {
        let open = match self.open.take() {
            Some(open) => open,
            None => node.open("", self.digest, self.offset).await?,
        };
        self.open.insert(open).try_next().await
    }

    fn verified(&mut self, chunk: Option<Bytes>) -> Result<Option<Bytes>, String> {
        let is_intact = match &chunk {
            Some(chunk) => {
                self.hash.update(chunk);
                self.offset += chunk.len() as u64;
                self.offset <= self.size_max
            }
            None => self.hash.digest() == self.digest,
        };
        if is_intact {
            Ok(chunk)
        } else {
            Err(format!(
                "a copy of {} is damaged; its node replaces it, so try again{}",
                self.digest, self.reasons
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use futures::stream;
    use swarm_image_format::Bundle;
    use swarm_image_format::digest::digest_of;
    use swarm_image_format::document::Descriptor;

    use super::*;

    /// A node whose connection breaks after `limit` bytes of a blob.
    #[derive(Clone, Default)]
    struct Node {
        blobs: BTreeMap<String, Vec<u8>>,
        limit: usize,
    }

    #[async_trait::async_trait]
    impl BlobSource for Node {
        async fn open(&self, _: &str, digest: &str, offset: u64) -> Result<BlobStream, BlobError> {
            let blob = self
                .blobs
                .get(digest)
                .ok_or_else(|| Status::not_found("it lacks the blob"))?;
            let rest = &blob[offset as usize..];
            let sent = Bytes::copy_from_slice(&rest[..rest.len().min(self.limit)]);
            let cut = (sent.len() < rest.len()).then(|| Err(Status::unavailable("reset").into()));
            Ok(Box::pin(stream::iter([Ok(sent)].into_iter().chain(cut))))
        }
    }

    /// Returns an image that lists one layer twice, a node that has it, and the layer's digest.
    fn image() -> (ClusterImage, Node, String) {
        let config = br#"{"os":"linux","architecture":"arm64","rootfs":{"diff_ids":[]}}"#;
        let layer = Vec::from_iter((0..CHUNK_MAX + 7).map(|at| (at % 251) as u8));
        let listed = Descriptor::new("", &digest_of(&layer), layer.len() as u64);
        let manifest = Document::generate(config, &[listed.clone(), listed.clone()]);
        let image = ClusterImage {
            name: "docker.io/library/shop:1".to_owned(),
            digest: manifest.digest,
            ..ClusterImage::default()
        };
        let blobs = [config.to_vec(), layer, manifest.bytes].map(|it| (digest_of(&it), it));
        let (blobs, limit) = (blobs.into(), usize::MAX);
        (image, Node { blobs, limit }, listed.digest)
    }

    async fn items(image: &ClusterImage, nodes: Vec<Node>) -> Vec<Result<BlobChunk, Status>> {
        let nodes = nodes.into_iter().map(|node| ("h1".to_owned(), node));
        export_from(image.clone(), nodes.collect()).collect().await
    }

    #[tokio::test]
    async fn an_export_outlives_its_first_nodes_and_reads_back_with_the_same_digest() {
        let (image, whole, layer) = image();
        let flaky = Node {
            limit: 1000,
            ..whole.clone()
        };
        let items = items(&image, vec![Node::default(), flaky, whole]).await;
        let chunks = Vec::from_iter(items.into_iter().map(Result::unwrap));
        assert_eq!(chunks.iter().position(|it| it.last), Some(chunks.len() - 1));
        assert!(chunks.iter().all(|it| it.data.len() <= CHUNK_MAX));
        let archive = Vec::from_iter(chunks.into_iter().flat_map(|it| it.data));
        let dir = tempfile::tempdir().unwrap();
        let bundles = Bundle::read(&*archive, dir.path(), "linux/amd64").unwrap();
        assert_eq!(digest_of(&bundles[0].manifest), image.digest);
        assert_eq!(bundles[0].names, [image.name]);
        assert!(bundles[0].files.contains_key(&layer));
    }

    #[tokio::test]
    async fn an_export_of_a_damaged_or_lost_image_is_never_complete() {
        let (image, mut damaged, layer) = image();
        damaged.blobs.get_mut(&layer).unwrap()[9] ^= 1;
        for (nodes, cause) in [(vec![damaged], "damaged"), (vec![], "no reachable node")] {
            let mut items = items(&image, nodes).await;
            assert!(items.pop().unwrap().unwrap_err().message().contains(cause));
            assert!(items.into_iter().all(|item| !item.unwrap().last));
        }
    }
}
