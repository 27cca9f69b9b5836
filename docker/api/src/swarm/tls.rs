//! `TLSInfo`, which clients use to track the progress of a CA rotation.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use swarm_proto::v1::RootCa;
use x509_parser::pem::{Pem, parse_x509_pem};

use crate::serialize::is_default;

/// The root CA that a node trusts, and the issuer of its certificate.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TlsInfo {
    #[serde(skip_serializing_if = "is_default")]
    pub trust_root: String,
    #[serde(skip_serializing_if = "is_default")]
    pub cert_issuer_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub cert_issuer_public_key: String,
}

impl TlsInfo {
    /// Builds the TLS info. `issuer` and `trusted` are digests of root certificates in `ca`. If a
    /// digest matches none, the corresponding fields stay empty.
    pub(super) fn new(ca: &RootCa, issuer: &str, trusted: &str) -> Self {
        let mut info = Self::default();
        if let Some((text, _)) = find(ca, trusted) {
            info.trust_root = String::from_utf8_lossy(text).into_owned();
        }
        if let Some((_, pem)) = find(ca, issuer)
            && let Ok(certificate) = pem.parse_x509()
        {
            info.cert_issuer_subject = BASE64_STANDARD.encode(certificate.subject().as_raw());
            info.cert_issuer_public_key = BASE64_STANDARD.encode(certificate.public_key().raw);
        }
        info
    }
}

/// Finds the root certificate (current, next or former) that has the given digest. Returns both its
/// PEM text and the parsed PEM block.
fn find<'a>(ca: &'a RootCa, digest: &str) -> Option<(&'a [u8], Pem)> {
    let next = ca.next.iter().map(|next| &next.cert_pem);
    let former = ca.former.iter().map(|former| &former.cert_pem);
    let mut roots = std::iter::once(&ca.cert_pem).chain(next).chain(former);
    roots.find_map(|text| {
        let (_, pem) = parse_x509_pem(text).ok()?;
        let own = format!("sha256:{}", hex::encode(Sha256::digest(&pem.contents)));
        (own == digest).then_some((&text[..], pem))
    })
}
