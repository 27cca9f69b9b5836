//! Reads a server's directory in `certs.d`: `*.crt` holds trusted certificates, and `NAME.cert`
//! with `NAME.key` is a client certificate. All functions block.

use std::path::{Path, PathBuf};
use std::{fs, io};

use reqwest::Url;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::insecure::names_of;

/// The host that serves Docker Hub's images.
pub(super) const HUB_HOST: &str = "registry-1.docker.io";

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
    let key = swarm_pem::read_file(&key_path, swarm_pem::private_key);
    let key = key.map_err(|error| error.to_string())?;
    Ok(ClientCertificate {
        chain: read_chain(certificate)?,
        key_path,
        key,
    })
}

fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    swarm_pem::read_file(path, swarm_pem::certificates).map_err(|error| error.to_string())
}

fn is_absent(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidFilename, NotADirectory, NotFound};
    matches!(error.kind(), NotFound | NotADirectory | InvalidFilename)
}

fn unreadable(path: &Path, reason: &dyn std::fmt::Display) -> String {
    format!("cannot read {}: {reason}", path.display())
}
