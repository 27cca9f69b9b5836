//! An in-memory registry for tests, which can act like the public ones and can misbehave.
//!
//! By default it serves its contents to anyone. [`RegistryState`] turns on tokens, redirects to a
//! storage server and faults, and counts pulls. Nothing here connects to a server that the test
//! did not start.

mod api;
mod content;
mod http;
mod proxy;
mod state;
mod tls;

use std::net::TcpListener;
use std::sync::{Arc, Mutex, MutexGuard};

use serde_json::{Value, json};

pub use self::content::{Layer, architecture, digest};
pub use self::proxy::Proxy;
pub use self::state::{Fault, Head, Ranges, RegistryState};
pub use self::tls::{Identity, Tls};

/// A registry that runs until the process exits.
#[derive(Clone)]
pub struct Registry {
    /// The "host:port" in its image names.
    pub address: String,
    /// Its contents and behaviour.
    pub state: Arc<Mutex<RegistryState>>,
}

impl Registry {
    /// Starts a registry with plain HTTP on a loopback address.
    pub fn start() -> Self {
        Self::serve(TcpListener::bind("127.0.0.1:0").unwrap(), None)
    }

    /// Starts a registry on `listener`, which may be in another network namespace.
    pub fn serve(listener: TcpListener, tls: Option<Tls>) -> Self {
        let address = listener.local_addr().unwrap().to_string();
        let state = Arc::<Mutex<RegistryState>>::default();
        let served = state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (state, tls) = (served.clone(), tls.clone());
                std::thread::spawn(move || http::accept(stream, tls, &state));
            }
        });
        Self { address, state }
    }

    /// Locks the state.
    pub fn lock(&self) -> MutexGuard<'_, RegistryState> {
        self.state.lock().unwrap()
    }

    /// Adds a blob, and returns its digest.
    pub fn put_blob(&self, bytes: Vec<u8>) -> String {
        let name = digest(&bytes);
        self.lock().blobs.insert(name.clone(), bytes);
        name
    }

    /// Adds a manifest or an index of media type `kind`, and returns its digest.
    pub fn put_manifest(&self, name: &str, tag: &str, kind: &str, manifest: &Value) -> String {
        let bytes = manifest.to_string().into_bytes();
        self.lock().tag_manifest(name, tag, kind, &bytes)
    }

    /// Adds an image with these layers to the registry. Returns its reference and digest.
    pub fn put_image(&self, name: &str, config: Value, layers: &[Layer]) -> (String, String) {
        let diff_ids: Vec<String> = layers.iter().map(|layer| layer.diff_id.clone()).collect();
        let config = json!({
            "architecture": architecture(), "os": "linux", "config": config,
            "rootfs": { "type": "layers", "diff_ids": diff_ids },
        });
        let config = config.to_string().into_bytes();
        let layers: Vec<Value> = layers
            .iter()
            .map(|layer| {
                json!({
                    "mediaType": layer.kind,
                    "size": layer.packed.len(),
                    "digest": self.put_blob(layer.packed.clone()),
                })
            })
            .collect();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": {
                "mediaType": "application/vnd.oci.image.config.v1+json",
                "size": config.len(), "digest": self.put_blob(config),
            },
            "layers": layers,
        });
        let kind = "application/vnd.oci.image.manifest.v1+json";
        let known = self.put_manifest(name, "1", kind, &manifest);
        (format!("{}/{name}:1", self.address), known)
    }

    /// Returns how often the blob was requested.
    pub fn times_served(&self, digest: &str) -> usize {
        self.lock().served.get(digest).copied().unwrap_or(0)
    }
}
