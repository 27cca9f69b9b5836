//! The dashboard's TLS certificate: supplied by the user, or self-signed and stored on disk.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use rustls::ServerConfig;
use sha2::{Digest as _, Sha256};

fn unusable(path: &Path, error: impl std::fmt::Display) -> String {
    format!("{}: {error}", path.display())
}

/// Builds the TLS configuration from the user's certificate and key (`given`), or else from a
/// self-signed pair that is generated if missing. Also returns the certificate's fingerprint,
/// formatted as browsers show it.
///
/// # Errors
/// Fails with a message that names the unusable file.
pub fn config(
    self_signed: &Path,
    given: Option<(&Path, &Path)>,
) -> Result<(Arc<ServerConfig>, String), String> {
    if given.is_none() && !self_signed.exists() {
        make(self_signed).map_err(|error| unusable(self_signed, error))?;
    }
    let (certificate, key) = given.unwrap_or((self_signed, self_signed));
    let chain = swarm_pem::read_file(certificate, swarm_pem::certificates);
    let chain = chain.map_err(|error| error.to_string())?;
    let digest = Sha256::digest(&chain[0]);
    let fingerprint: Vec<String> = digest.iter().map(|byte| format!("{byte:02X}")).collect();
    let key =
        swarm_pem::read_file(key, swarm_pem::private_key).map_err(|error| error.to_string())?;
    let config = ServerConfig::builder_with_provider(swarm_tls::provider().into())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_no_client_auth()
        .with_single_cert(chain, key);
    let mut config = config.map_err(|error| unusable(certificate, error))?;
    // Prefer HTTP/2. Over HTTP/1.1, each log or terminal stream would occupy one of the six
    // connections that a browser opens per host.
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok((Arc::new(config), fingerprint.join(":")))
}

fn make(path: &Path) -> io::Result<()> {
    let made = rcgen::generate_simple_self_signed(vec!["swarm".to_owned(), "localhost".to_owned()]);
    let made = made.map_err(io::Error::other)?;
    let mut file = OpenOptions::new()
        .create_new(true)
        .write(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(made.cert.pem().as_bytes())?;
    file.write_all(made.signing_key.serialize_pem().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test")]
    fn the_self_signed_certificate_is_reused() {
        let dir = std::env::temp_dir().join(format!("swarm-page-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let self_signed = dir.join("dashboard.pem");
        let first = config(&self_signed, None).unwrap().1;
        assert_eq!(first.split(':').count(), 32);
        assert_eq!(config(&self_signed, None).unwrap().1, first);
        let missing = dir.join("missing.pem");
        let error = config(&self_signed, Some((&missing, &self_signed))).unwrap_err();
        assert!(error.contains("missing.pem"), "{error}");
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
