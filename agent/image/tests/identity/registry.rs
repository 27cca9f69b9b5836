//! An in-memory registry that accepts pushes, and images to put into it.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";

pub fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// Builds a tar archive of regular files.
pub fn tar<P: AsRef<str>, B: AsRef<[u8]>>(files: impl IntoIterator<Item = (P, B)>) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.as_ref().len() as u64);
        header.set_mode(0o644);
        let added = archive.append_data(&mut header, path.as_ref(), bytes.as_ref());
        added.unwrap();
    }
    archive.into_inner().unwrap()
}

#[derive(Clone)]
pub struct Layer {
    pub blob: Vec<u8>,
    pub diff_id: String,
    suffix: &'static str,
}

impl Layer {
    /// Creates a layer that holds `file`. `suffix` is "+gzip", "+zstd" or empty.
    pub fn new(file: Option<&str>, suffix: &'static str) -> Self {
        let plain = tar(file.map(|name| (name, name)));
        let blob = match suffix {
            "+zstd" => zstd::encode_all(&plain[..], 1).unwrap(),
            // Several gzip members, as in estargz.
            "+gzip" => plain.chunks(700).flat_map(gzip).collect(),
            _ => plain.clone(),
        };
        Self {
            blob,
            diff_id: digest(&plain),
            suffix,
        }
    }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

pub fn native() -> &'static str {
    match cfg!(target_arch = "aarch64") {
        true => "arm64",
        false => "amd64",
    }
}

pub fn config(architecture: &str, layers: &[Layer]) -> Vec<u8> {
    let diff_ids: Vec<&String> = layers.iter().map(|layer| &layer.diff_id).collect();
    let rootfs = json!({ "type": "layers", "diff_ids": diff_ids });
    let config = json!({ "os": "linux", "architecture": architecture, "rootfs": rootfs });
    // Indented, so that parsing and rewriting it would change its digest.
    serde_json::to_vec_pretty(&config).unwrap()
}

#[derive(Default)]
pub struct State {
    /// Blobs and manifests by path, such as "app/blobs/sha256:…" or "app/manifests/1".
    pub files: BTreeMap<String, Vec<u8>>,
    /// Each request, as "METHOD path".
    pub requests: Vec<String>,
}

pub struct Registry {
    pub address: String,
    pub state: Arc<Mutex<State>>,
}

impl Registry {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let state = Arc::<Mutex<State>>::default();
        let shared = state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = shared.clone();
                std::thread::spawn(move || serve(&stream, &state));
            }
        });
        Self { address, state }
    }

    pub fn name(&self, name: &str) -> String {
        format!("{}/{name}", self.address)
    }

    /// Returns the digest that the tag "1" has in `repository`.
    pub fn digest_in(&self, repository: &str) -> String {
        digest(&self.state.lock().files[&format!("{repository}/manifests/1")])
    }

    /// Counts the requests that start with `prefix` since the last call.
    pub fn take_count(&self, prefix: &str) -> usize {
        let requests = std::mem::take(&mut self.state.lock().requests);
        requests.iter().filter(|it| it.starts_with(prefix)).count()
    }

    fn put(&self, directory: &str, media_type: &str, bytes: &[u8]) -> Value {
        let path = format!("{directory}/{}", digest(bytes));
        self.state.lock().files.insert(path, bytes.to_vec());
        json!({ "mediaType": media_type, "digest": digest(bytes), "size": bytes.len() })
    }

    fn put_tagged(&self, repository: &str, media_type: &str, mut document: Value) -> Value {
        document["schemaVersion"] = 2.into();
        document["mediaType"] = media_type.into();
        let bytes = serde_json::to_vec_pretty(&document).unwrap();
        let tag = format!("{repository}/manifests/1");
        self.state.lock().files.insert(tag, bytes.clone());
        self.put(&format!("{repository}/manifests"), media_type, &bytes)
    }

    /// Adds an image with the tag "1", and returns its entry for an index.
    pub fn put_image(&self, repository: &str, kind: &str, cpu: &str, layers: &[Layer]) -> Value {
        let blobs = format!("{repository}/blobs");
        let config_type = "application/vnd.oci.image.config.v1+json";
        let config = self.put(&blobs, config_type, &config(cpu, layers));
        let layers = layers.iter().map(|layer| {
            let media_type = format!("application/vnd.oci.image.layer.v1.tar{}", layer.suffix);
            self.put(&blobs, &media_type, &layer.blob)
        });
        let manifest = json!({ "config": config, "layers": layers.collect::<Vec<_>>() });
        let mut entry = self.put_tagged(repository, kind, manifest);
        entry["platform"] = json!({ "os": "linux", "architecture": cpu });
        entry
    }

    /// Adds an index with the tag "1", and returns its descriptor.
    pub fn put_index(&self, repository: &str, entries: &[Value]) -> Value {
        self.put_tagged(repository, OCI_INDEX, json!({ "manifests": entries }))
    }
}

/// Answers one request.
fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let head = (&mut reader).lines().map_while(Result::ok);
    let head: Vec<String> = head.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| {
        let line = line.to_ascii_lowercase();
        line.strip_prefix("content-length: ")?.parse().ok()
    });
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let mut words = head.first().ok_or(io::ErrorKind::UnexpectedEof)?.split(' ');
    let method = words.next().unwrap();
    let path = words.next().unwrap().trim_start_matches("/v2/");
    let mut state = state.lock();
    state.requests.push(format!("{method} {path}"));
    let (status, reply) = match (method, state.files.get(path).cloned()) {
        ("POST", _) => (202, Vec::new()),
        ("PUT", _) => {
            let directory = path.rsplit_once('/').unwrap().0;
            let by_digest = format!("{}/{}", directory.replace("/uploads", ""), digest(&body));
            state.files.insert(by_digest, body.clone());
            state.files.insert(path.to_owned(), body);
            (201, Vec::new())
        }
        (_, Some(file)) => (200, file),
        (_, None) => (404, Vec::new()),
    };
    write!(
        stream,
        "HTTP/1.1 {status} \r\nConnection: close\r\nLocation: /v2/{path}\r\n\
         Docker-Content-Digest: {}\r\nContent-Length: {}\r\n\r\n",
        digest(&reply),
        reply.len()
    )?;
    stream.write_all(if method == "HEAD" { &[] } else { &reply })
}
