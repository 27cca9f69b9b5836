//! Reads a server's directory in `certs.d`: `*.crt` holds trusted certificates, and `NAME.cert`
//! with `NAME.key` is a client certificate. All functions block.

use std::path::{Path, PathBuf};
use std::{fs, io};

use reqwest::Url;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::insecure::names_of;

/// The host that serves Docker Hub's images.
pub(super) const HUB_HOST: &str = "registry-1.docker.io";

/// Why the files in a server's directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum CertificateFileError {
    #[error("cannot read {}: {}", .0.display(), .1)]
    Directory(PathBuf, io::Error),
    #[error("missing client certificate {} for key {}", certificate.display(), key.display())]
    MissingCertificate { certificate: PathBuf, key: PathBuf },
    #[error(
        "missing key {} for client certificate {}. CA certificates must use the extension .crt",
        key.display(),
        certificate.display()
    )]
    MissingKey { certificate: PathBuf, key: PathBuf },
    #[error(transparent)]
    Pem(#[from] swarm_pem::FileError),
}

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
    pub fn read(roots: &[PathBuf], url: &Url) -> Result<Self, CertificateFileError> {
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

    fn add_dir(&mut self, dir: &Path) -> Result<(), CertificateFileError> {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(err) if is_absent(&err) => return Ok(()),
            Err(err) => return Err(CertificateFileError::Directory(dir.to_owned(), err)),
        };
        let paths: io::Result<Vec<PathBuf>> = entries.map(|entry| Ok(entry?.path())).collect();
        let mut paths =
            paths.map_err(|err| CertificateFileError::Directory(dir.to_owned(), err))?;
        paths.sort();
        for path in paths {
            match path.extension().and_then(|it| it.to_str()) {
                Some("crt") => self.trusted.extend(read_chain(&path)?),
                Some("cert") => self.clients.push(read_pair(&path)?),
                Some("key") if !path.with_extension("cert").exists() => {
                    return Err(CertificateFileError::MissingCertificate {
                        certificate: path.with_extension("cert"),
                        key: path,
                    });
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn read_pair(certificate: &Path) -> Result<ClientCertificate, CertificateFileError> {
    let key_path = certificate.with_extension("key");
    if !key_path.exists() {
        return Err(CertificateFileError::MissingKey {
            certificate: certificate.to_owned(),
            key: key_path,
        });
    }
    let key = swarm_pem::read_file(&key_path, swarm_pem::private_key)?;
    Ok(ClientCertificate {
        chain: read_chain(certificate)?,
        key_path,
        key,
    })
}

fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, CertificateFileError> {
    Ok(swarm_pem::read_file(path, swarm_pem::certificates)?)
}

fn is_absent(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidFilename, NotADirectory, NotFound};
    matches!(error.kind(), NotFound | NotADirectory | InvalidFilename)
}
