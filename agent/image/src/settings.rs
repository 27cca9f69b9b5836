//! Registry settings and limits.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use crate::timing::{REGISTRY_READ_TIMEOUT, RETRY_PAUSE, UNUSED_IMAGE_TTL};
use swarm_http_client::Proxies;

/// The settings of an image service.
#[derive(Clone, Debug, Default)]
pub struct ImageSettings {
    /// The registries that need neither a trusted certificate nor TLS: "host:port", or a network
    /// such as "10.0.0.0/8".
    pub insecure_registries: Vec<String>,
    /// Docker Hub mirrors, such as "http://host:port", which are tried first.
    pub registry_mirrors: Vec<String>,
    /// Credential helpers by registry "host:port". Each is a path, or the NAME in
    /// `docker-credential-NAME`.
    pub credential_helpers: BTreeMap<String, String>,
    /// The `certs.d` directories, which have a subdirectory for each "host:port".
    pub certificate_dirs: Vec<PathBuf>,
    /// The HTTP proxies.
    pub proxies: Proxies,
    /// Size limits and timeouts.
    pub limits: ImageLimits,
}

/// Size limits and timeouts for images.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageLimits {
    /// Maximum size of a layer as downloaded, in bytes.
    pub layer_bytes: u64,
    /// Maximum unpacked size of a layer, in bytes.
    pub unpacked_bytes: u64,
    /// How long an unused image is kept if there is enough free disk space. A new container can
    /// then use it without downloading and unpacking it again.
    pub unused_for: Duration,
    /// Timeout for a small registry response. Also the longest time that a download may stay below
    /// 16 KiB/s.
    pub registry_timeout: Duration,
    /// First pause before a failed registry request is repeated; doubles with each failure.
    pub retry_pause: Duration,
}

impl Default for ImageLimits {
    fn default() -> Self {
        Self {
            layer_bytes: 16 << 30,
            unpacked_bytes: swarm_image_format::UNPACKED_MAX,
            unused_for: UNUSED_IMAGE_TTL,
            registry_timeout: REGISTRY_READ_TIMEOUT,
            retry_pause: RETRY_PAUSE,
        }
    }
}
