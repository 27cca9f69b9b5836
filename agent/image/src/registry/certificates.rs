//! Reads a server's directory in `certs.d`: `*.crt` holds trusted certificates, and `NAME.cert`
//! with `NAME.key` is a client certificate. All functions block.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use reqwest::Url;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::insecure::names_of;

/// The host that serves Docker Hub's images.
pub(super) const HUB_HOST: &str = "registry-1.docker.io";
/// Maximum size of one file, in bytes.
const FILE_MAX: u64 = 4 << 20;
const BYTE_ORDER_MARK: &str = "\u{feff}";

/// The certificates that are configured for one server.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Certificates {
    pub trusted: Vec<CertificateDer<'static>>,
    pub clients: Vec<ClientCertificate>,
}

/// A certificate chain and its key.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ClientCertificate {
    pub key_path: PathBuf,
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
}

impl Certificates {
    /// Reads the directories for the server of `url` below each of `roots`.
    pub fn read(roots: &[PathBuf], url: &Url) -> Result<Self, String> {
        let mut names = names_of(url);
        if url.host_str() == Some(HUB_HOST) {
            names.push("docker.io".to_owned());
        }
        let mut found = Self::default();
        for root in roots {
            for name in &names {
                found.add_dir(&root.join(name))?;
            }
        }
        Ok(found)
    }

    fn add_dir(&mut self, dir: &Path) -> Result<(), String> {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(err) if is_absent(&err) => return Ok(()),
            Err(err) => return Err(unreadable(dir, &err)),
        };
        let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        paths.sort();
        for path in paths {
            match path.extension().and_then(|it| it.to_str()) {
                Some("crt") => self.trusted.extend(read_chain(&path)?),
                Some("cert") => self.clients.push(read_pair(&path)?),
                Some("key") if !path.with_extension("cert").exists() => {
                    return Err(format!(
                        "missing client certificate {} for key {}",
                        path.with_extension("cert").display(),
                        path.display()
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn read_pair(certificate: &Path) -> Result<ClientCertificate, String> {
    let key_path = certificate.with_extension("key");
    if !key_path.exists() {
        return Err(format!(
            "missing key {} for client certificate {}. CA certificates must use the extension .crt",
            key_path.display(),
            certificate.display()
        ));
    }
    let key = PrivateKeyDer::from_pem_slice(read_text(&key_path)?.as_bytes());
    // The parser's message may quote the file, which is secret.
    let key =
        key.map_err(|_| unreadable(&key_path, &"expected an unencrypted key in PEM format"))?;
    Ok(ClientCertificate {
        chain: read_chain(certificate)?,
        key_path,
        key,
    })
}

fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = read_text(path)?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    chain.ok_or_else(|| unreadable(path, &"expected certificates in PEM format"))
}

/// Reads a PEM file without its byte order marks; concatenated files may have several.
fn read_text(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|err| unreadable(path, &err))? as u64 > FILE_MAX {
        return Err(unreadable(path, &format!("larger than {FILE_MAX} bytes")));
    }
    Ok(String::from_utf8_lossy(&bytes).replace(BYTE_ORDER_MARK, ""))
}

fn is_absent(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidFilename, NotADirectory, NotFound};
    matches!(error.kind(), NotFound | NotADirectory | InvalidFilename)
}

fn unreadable(path: &Path, reason: &dyn std::fmt::Display) -> String {
    format!("cannot read {}: {reason}", path.display())
}
