//! Authenticates a node whose certificate has expired. TLS rejects such a certificate, so the node
//! signs its renewal request with the old key.

use rcgen::SigningKey as _;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use swarm_proto::v1::IssueCertificateRequest;

use crate::ca::CaError;
use crate::cert::{self, CertError, Leaf};
use crate::identity::KeyMaterial;

/// Adds the expired certificate chain to the request, and signs the request's `csr_pem` with the
/// old key. `csr_pem` must already be set.
pub(crate) fn prove(
    request: &mut IssueCertificateRequest,
    old: &KeyMaterial,
) -> Result<(), CaError> {
    let key = cert::key_pair(old.key_pem.as_bytes())?;
    request.signature = key.sign(&request.csr_pem).map_err(CaError::Sign)?.into();
    request.expired_chain_pem = old.chain_pem.clone().into();
    Ok(())
}

/// Verifies that a renewal request is signed with the key of the expired certificate that it
/// contains, and returns that certificate.
///
/// # Errors
/// Fails if this root did not issue the certificate, or the renewal request is not signed with the
/// expired certificate's key.
pub fn holder(request: &IssueCertificateRequest, root_pem: &str) -> Result<Leaf, CertError> {
    cert::verify(&request.expired_chain_pem, root_pem)?;
    let der = &cert::chain_from_pem(&request.expired_chain_pem)?[0];
    UnparsedPublicKey::new(
        &ECDSA_P256_SHA256_ASN1,
        &cert::parse(der)?.public_key().subject_public_key.data,
    )
    .verify(&request.csr_pem, &request.signature)
    .map_err(|_| {
        CertError::NotOurs(
            "the renewal request is not signed with the expired certificate's key".to_owned(),
        )
    })?;
    Leaf::from_der(der)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use swarm_proto::v1::NodeRole;

    use super::*;
    use crate::{NewKey, PeerIdentity, RootCa};

    #[test]
    fn an_expired_certificate_authenticates_only_with_its_key() {
        let long_ago = SystemTime::now() - Duration::from_secs(1_000_000);
        let (root, key) = (
            RootCa::create(long_ago).unwrap(),
            NewKey::generate().unwrap(),
        );
        let node = PeerIdentity {
            node_id: "n".into(),
            role: NodeRole::Worker,
            cluster_id: "c".into(),
            as_of: 7,
        };
        let old = KeyMaterial {
            chain_pem: root
                .sign(key.csr_pem.as_bytes(), &node, Duration::ZERO, long_ago)
                .unwrap(),
            key_pem: key.key_pem.into(),
            root_pem: root.cert_pem().to_owned(),
        };
        let mut request = IssueCertificateRequest {
            csr_pem: "mine".into(),
            ..Default::default()
        };
        prove(&mut request, &old).unwrap();
        assert_eq!(holder(&request, root.cert_pem()).unwrap().identity, node);
        assert!(holder(&request, RootCa::create(long_ago).unwrap().cert_pem()).is_err());
        request.csr_pem = "a thief's".into();
        assert!(holder(&request, root.cert_pem()).is_err());
    }
}
