//! The certificate that browsers see: the user's, or one that this node makes for itself and keeps.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use sha2::{Digest as _, Sha256};

fn unusable(path: &Path, error: impl std::fmt::Display) -> String {
    format!("{}: {error}", path.display())
}

/// Certificate and key from two files, or from the one of this node, which is made if it is not there. Returns the
/// fingerprint as browsers show it.
///
/// # Errors
/// A sentence with the file.
pub fn config(
    own: &Path,
    given: Option<(&Path, &Path)>,
) -> Result<(Arc<ServerConfig>, String), String> {
    if given.is_none() && !own.exists() {
        make(own).map_err(|error| unusable(own, error))?;
    }
    let (certificate, key) = given.unwrap_or((own, own));
    let chain =
        CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let chain = chain.map_err(|error| unusable(certificate, error))?;
    let first = chain
        .first()
        .ok_or_else(|| unusable(certificate, "no certificate is in it"))?;
    let digest = Sha256::digest(first);
    let fingerprint: Vec<String> = digest.iter().map(|byte| format!("{byte:02X}")).collect();
    let key = PrivateKeyDer::from_pem_file(key).map_err(|error| unusable(key, error))?;
    let config = ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(chain, key);
    let mut config = config.map_err(|error| unusable(certificate, error))?;
    // Many streams on one connection: browsers open six at most.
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
    fn the_certificate_of_a_node_stays_the_same() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let dir = std::env::temp_dir().join(format!("swarm-page-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let own = dir.join("dashboard.pem");
        let first = config(&own, None).unwrap().1;
        assert_eq!(first.split(':').count(), 32);
        assert_eq!(config(&own, None).unwrap().1, first);
        let missing = dir.join("missing.pem");
        let error = config(&own, Some((&missing, &own))).unwrap_err();
        assert!(error.contains("missing.pem"), "{error}");
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
