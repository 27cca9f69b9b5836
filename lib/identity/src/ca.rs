//! The root CA, which issues certificates. It takes only the public key from a certificate signing
//! request, and sets every other field itself.
//!
//! Touches neither disk nor network; the caller supplies the time.

use std::fmt;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SerialNumber,
};
use sha2::{Digest as _, Sha256};
use swarm_proto::defaults::{NODE_CERT_LIFE_MIN, ROLE_MANAGER, ROLE_WORKER};
use swarm_proto::v1::NodeRole;
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{AttributeTypeAndValue, ParsedExtension};

use crate::PeerIdentity;
use crate::cert::{self, CertError};

/// Validity period of a generated root certificate.
const ROOT_LIFE: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// Minimum remaining validity of a user-supplied root certificate, as in Docker.
const ROOT_LIFE_MIN: Duration = Duration::from_secs(365 * 24 * 3600);
/// Amount by which a certificate's notBefore is backdated, to tolerate slow clocks.
pub const BACKDATE: Duration = Duration::from_secs(3600);
/// Maximum size of a certificate signing request (CSR) in bytes. A P-256 CSR has about 400.
const CSR_MAX: usize = 16 << 10;

/// An error of the root CA.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// The certificate signing request is invalid.
    #[error("invalid certificate request: {0}")]
    Request(String),
    /// The root certificate or its key is unusable.
    #[error("invalid root CA: {0}")]
    Root(String),
    /// Key generation or signing failed.
    #[error("cannot create the certificate: {0}")]
    Sign(#[source] rcgen::Error),
}

impl From<CertError> for CaError {
    fn from(error: CertError) -> Self {
        Self::Root(error.to_string())
    }
}

/// The SHA-256 digest of a root certificate's DER encoding.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct RootDigest([u8; 32]);

impl RootDigest {
    /// Computes the digest of a DER-encoded certificate.
    #[must_use]
    pub fn of_der(der: &[u8]) -> Self {
        Self(Sha256::digest(der).into())
    }

    /// Computes the digest of the first certificate in `pem`.
    ///
    /// # Errors
    /// Fails if `pem` contains no valid certificate.
    pub fn of_pem(pem: &[u8]) -> Result<Self, CertError> {
        let chain = cert::chain_from_pem(pem)?;
        Ok(Self::of_der(&chain[0]))
    }

    /// Formats the digest as 50 base-36 characters, as in join tokens.
    #[must_use]
    pub fn base36(&self) -> String {
        const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
        let mut number = self.0;
        let mut text = [b'0'; 50];
        for digit in text.iter_mut().rev() {
            let mut rest = 0u32;
            for byte in &mut number {
                let value = (rest << 8) | u32::from(*byte);
                *byte = (value / 36) as u8;
                rest = value % 36;
            }
            *digit = DIGITS[rest as usize];
        }
        text.iter().map(|&byte| byte as char).collect()
    }
}

impl fmt::Display for RootDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("sha256:")?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for RootDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The cluster's root certificate and private key.
pub struct RootCa {
    cert_pem: String,
    key_pem: String,
    digest: RootDigest,
    issuer: Issuer<'static, KeyPair>,
    /// Cross-signed certificates that link earlier roots to this root. Appended to issued chains.
    cross_pem: String,
}

impl RootCa {
    /// Creates a self-signed root: ECDSA P-256, CN `swarm-ca`, valid for 20 years.
    ///
    /// # Errors
    /// Fails if the random number generator fails.
    pub fn create(now: SystemTime) -> Result<Self, CaError> {
        Self::named("swarm-ca", now)
    }

    /// Creates a root for a CA rotation. Its CN has a random suffix, so that verifiers can
    /// distinguish it from the root that it replaces.
    ///
    /// # Errors
    /// Fails if the random number generator fails.
    pub fn successor(now: SystemTime) -> Result<Self, CaError> {
        Self::named(&format!("swarm-ca-{:08x}", rand::random::<u32>()), now)
    }

    fn named(name: &str, now: SystemTime) -> Result<Self, CaError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(CaError::Sign)?;
        let mut params = root_params(now);
        params.distinguished_name.push(DnType::CommonName, name);
        let root = params.self_signed(&key).map_err(CaError::Sign)?;
        Self::from_pem(&root.pem(), &key.serialize_pem())
    }

    /// Cross-signs `next`, so that peers that trust this root accept certificates issued by `next`.
    /// Returns the cross-signed certificate as PEM.
    ///
    /// # Errors
    /// Fails if `next` is not a CA certificate, expires within a year, or does not match its key.
    pub fn cross_sign(&self, next: &Self, now: SystemTime) -> Result<String, CaError> {
        let unusable = |why: &str| CaError::Root(why.to_owned());
        let chain = cert::chain_from_pem(next.cert_pem.as_bytes())?;
        let parsed = cert::parse(&chain[0])?;
        if chain.len() > 1 || !parsed.is_ca() {
            return Err(unusable(
                "the PEM data must contain a CA certificate and no other certificate",
            ));
        }
        if cert::validity(&chain[0])?.expired(now + ROOT_LIFE_MIN) {
            return Err(unusable("the certificate expires within a year"));
        }
        let mut params = root_params(now);
        params.use_authority_key_identifier_extension = true;
        for attribute in parsed.subject().iter_attributes() {
            let (kind, value) = name_part(attribute).ok_or_else(|| {
                unusable("the certificate subject has an attribute that is not a string")
            })?;
            params.distinguished_name.push(kind, value);
        }
        for extension in parsed.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
            }
        }
        let cross = params
            .signed_by(next.issuer.key(), &self.issuer)
            .map_err(CaError::Sign)?
            .pem();
        // Issue and verify a test certificate before any node depends on the new root.
        let trial = next.certify(
            NewKey::generate()?.csr_pem.as_bytes(),
            named_params(["trial"; 3], Vec::new(), BACKDATE, now)?,
        )? + &cross;
        for root in [self, next] {
            cert::verify(trial.as_bytes(), &root.cert_pem).map_err(|error| {
                unusable(&format!(
                    "certificates signed by this CA fail verification; check that the key matches the certificate ({error})"
                ))
            })?;
        }
        Ok(cross)
    }

    /// Sets the certificates from [`RootCa::cross_sign`] that are appended to issued chains.
    #[must_use]
    pub fn with_cross(self, cross_pem: String) -> Self {
        Self { cross_pem, ..self }
    }

    /// Loads a root from the PEM stored in the cluster object.
    ///
    /// # Errors
    /// Fails if the certificate or the key is not valid PEM.
    pub fn from_pem(cert_pem: &str, key_pem: &str) -> Result<Self, CaError> {
        let root = |error: rcgen::Error| CaError::Root(error.to_string());
        let chain = cert::chain_from_pem(cert_pem.as_bytes())?;
        let digest = RootDigest::of_der(&chain[0]);
        let key = cert::key_pair(key_pem.as_bytes())?;
        let issuer = Issuer::from_ca_cert_der(&chain[0], key).map_err(root)?;
        // Every client gets the certificate, so drop a key that was in the same file.
        let cert_pem = if cert_pem.contains("PRIVATE KEY") {
            let blocks = chain.iter().map(|der| cert::to_pem("CERTIFICATE", der));
            blocks.collect()
        } else {
            cert_pem.to_owned()
        };
        Ok(Self {
            cert_pem,
            key_pem: key_pem.to_owned(),
            digest,
            issuer,
            cross_pem: String::new(),
        })
    }

    /// Returns the root certificate as PEM.
    #[must_use]
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Returns the root's private key as PEM. The result is secret.
    #[must_use]
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Returns the digest of the root certificate.
    #[must_use]
    pub fn digest(&self) -> RootDigest {
        self.digest
    }

    /// Issues a certificate for `subject`, valid from an hour before `now` until `life` (at least
    /// an hour) after `now`. Only the public key of the CSR is used; its subject, names and key
    /// usages are ignored. Returns the chain as PEM: the leaf, the root, then the root's
    /// cross-signed certificates.
    ///
    /// # Errors
    /// Fails if the CSR is not PKCS#10, is too large, is not signed with its own key, or requests
    /// an unknown extension.
    pub fn sign(
        &self,
        csr_pem: &[u8],
        subject: &PeerIdentity,
        life: Duration,
        now: SystemTime,
    ) -> Result<String, CaError> {
        self.certify(
            csr_pem,
            leaf_params(subject, life.max(NODE_CERT_LIFE_MIN), now)?,
        )
    }

    /// Issues a certificate with `params` for the public key of a CSR.
    pub(crate) fn certify(
        &self,
        csr_pem: &[u8],
        params: CertificateParams,
    ) -> Result<String, CaError> {
        if csr_pem.len() > CSR_MAX {
            return Err(CaError::Request(format!(
                "the CSR size of {} bytes exceeds the limit of {CSR_MAX}",
                csr_pem.len()
            )));
        }
        let not_pem = || CaError::Request("the CSR is not PEM-encoded".to_owned());
        let text = std::str::from_utf8(csr_pem).map_err(|_| not_pem())?;
        let mut request =
            CertificateSigningRequestParams::from_pem(text).map_err(|error| match error {
                // The message quotes the input, which may be a key sent by mistake.
                rcgen::Error::PemError(_) => not_pem(),
                other => CaError::Request(other.to_string()),
            })?;
        request.params = params;
        let leaf = request.signed_by(&self.issuer).map_err(CaError::Sign)?;
        Ok(format!("{}{}{}", leaf.pem(), self.cert_pem, self.cross_pem))
    }
}

impl fmt::Debug for RootCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RootCa({})", self.digest)
    }
}

/// Returns the parameters of a root certificate, without a subject. The path length is unlimited
/// because a root cross-signs its successors.
fn root_params(now: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.serial_number = Some(random_serial());
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + ROOT_LIFE).into();
    params
}

/// Converts a subject attribute for rcgen, preserving its string type and thus its encoding.
fn name_part(attribute: &AttributeTypeAndValue<'_>) -> Option<(DnType, DnValue)> {
    let oid: Vec<u64> = attribute.attr_type().iter()?.collect();
    let text = attribute.as_str().ok()?;
    let value = match attribute.attr_value().tag() {
        Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
        Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
        _ => DnValue::Utf8String(text.to_owned()),
    };
    Some((DnType::from_oid(&oid), value))
}

/// Returns the string that represents a role in certificates. It is used both as the subject's OU
/// and as the DNS name that clients verify.
#[must_use]
pub fn role_name(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Manager => ROLE_MANAGER,
        NodeRole::Worker => ROLE_WORKER,
    }
}

/// OID of the X.520 subject attribute `serialNumber`, which holds [`PeerIdentity::as_of`].
const SERIAL_NUMBER: &[u64] = &[2, 5, 4, 5];

fn leaf_params(
    subject: &PeerIdentity,
    life: Duration,
    now: SystemTime,
) -> Result<CertificateParams, CaError> {
    let role = role_name(subject.role);
    let mut params = named_params(
        [&subject.cluster_id, role, &subject.node_id],
        vec![role.to_owned()],
        life,
        now,
    )?;
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    if subject.as_of > 0 {
        params.distinguished_name.push(
            DnType::CustomDnType(SERIAL_NUMBER.to_vec()),
            subject.as_of.to_string(),
        );
    }
    Ok(params)
}

/// Returns the parameters common to all leaf certificates. `subject` is the cluster ID (O), the
/// role (OU) and the holder's name (CN). The certificate is valid from an hour before `now` until
/// `life` after `now`. The caller sets the extended key usages.
pub(crate) fn named_params(
    subject: [&str; 3],
    names: Vec<String>,
    life: Duration,
    now: SystemTime,
) -> Result<CertificateParams, CaError> {
    let mut params = CertificateParams::new(names).map_err(CaError::Sign)?;
    params.distinguished_name = DistinguishedName::new();
    let kinds = [
        DnType::OrganizationName,
        DnType::OrganizationalUnitName,
        DnType::CommonName,
    ];
    for (kind, value) in kinds.into_iter().zip(subject) {
        params.distinguished_name.push(kind, value);
    }
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.serial_number = Some(random_serial());
    params.use_authority_key_identifier_extension = true;
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + life).into();
    Ok(params)
}

fn random_serial() -> SerialNumber {
    // Clear the top bit and set the next, so the serial number is positive and 16 bytes in DER.
    let mut bytes: [u8; 16] = rand::random();
    bytes[0] = bytes[0] & 0x7f | 0x40;
    SerialNumber::from_slice(&bytes)
}

/// A new private key and its CSR. The CSR has an empty subject because the CA sets the subject.
pub struct NewKey {
    /// The secret private key, PKCS#8 in PEM.
    pub key_pem: String,
    /// The certificate signing request, PKCS#10 in PEM.
    pub csr_pem: String,
}

impl NewKey {
    /// Generates an ECDSA P-256 key and its CSR.
    ///
    /// # Errors
    /// Fails if the random number generator fails.
    pub fn generate() -> Result<Self, CaError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(CaError::Sign)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let request = params.serialize_request(&key).map_err(CaError::Sign)?;
        Ok(Self {
            key_pem: key.serialize_pem(),
            csr_pem: request.pem().map_err(CaError::Sign)?,
        })
    }
}

impl fmt::Debug for NewKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NewKey")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use proptest::prelude::*;

    use super::*;
    use crate::cert::Leaf;

    fn subject() -> PeerIdentity {
        PeerIdentity {
            node_id: "node1".into(),
            role: NodeRole::Worker,
            cluster_id: "cluster1".into(),
            as_of: 77,
        }
    }

    #[test]
    fn a_key_in_the_certificate_file_is_not_published() {
        let root = RootCa::create(SystemTime::now()).unwrap();
        let both = format!("{}{}", root.cert_pem(), root.key_pem());
        let loaded = RootCa::from_pem(&both, &both).unwrap();
        assert_eq!(loaded.cert_pem(), root.cert_pem());
    }

    #[test]
    fn a_digest_has_fifty_base36_characters() {
        assert_eq!(RootDigest([0; 32]).base36(), "0".repeat(50));
        let mut one = [0; 32];
        one[31] = 36;
        assert_eq!(RootDigest(one).base36(), format!("{}10", "0".repeat(48)));
        // 2^256 - 1
        assert_eq!(
            RootDigest([0xff; 32]).base36(),
            "6dp5qcb22im238nr3wvp0ic7q99w035jmy2iw7i6n43d37jtof"
        );
    }

    #[test]
    fn a_root_is_read_back_and_keeps_its_digest() {
        let root = RootCa::create(SystemTime::now()).unwrap();
        let again = RootCa::from_pem(root.cert_pem(), root.key_pem()).unwrap();
        assert_eq!(root.digest(), again.digest());
        assert!(!format!("{root:?}").contains("KEY"));
    }

    #[test]
    fn a_certificate_has_the_subject_and_validity_set_by_the_ca() {
        let now = SystemTime::now();
        let root = RootCa::create(now).unwrap();
        let key = NewKey::generate().unwrap();
        let life = Duration::from_secs(7200);
        let chain = root
            .sign(key.csr_pem.as_bytes(), &subject(), life, now)
            .unwrap();
        let leaf = Leaf::from_chain_pem(chain.as_bytes()).unwrap();
        assert_eq!(leaf.identity, subject());
        let total = leaf
            .validity
            .not_after
            .duration_since(leaf.validity.not_before);
        assert_eq!(total.unwrap().as_secs(), 3 * 3600);
    }

    #[test]
    fn a_request_for_a_ca_bit_and_another_subject_gets_none_of_it() {
        let now = SystemTime::now();
        let root = RootCa::create(now).unwrap();
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params =
            CertificateParams::new(vec![ROLE_MANAGER.to_owned(), "evil.example".to_owned()])
                .unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
            .distinguished_name
            .push(DnType::CommonName, "somebody else");
        params
            .distinguished_name
            .push(DnType::OrganizationalUnitName, ROLE_MANAGER);
        let csr = params.serialize_request(&key).unwrap().pem().unwrap();
        let chain = root
            .sign(csr.as_bytes(), &subject(), NODE_CERT_LIFE_MIN, now)
            .unwrap();

        let ders = cert::chain_from_pem(chain.as_bytes()).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(&ders[0]).unwrap();
        assert!(!parsed.is_ca());
        assert!(!parsed.key_usage().unwrap().unwrap().value.key_cert_sign());
        let names = parsed.subject_alternative_name().unwrap().unwrap();
        let names: Vec<_> = names
            .value
            .general_names
            .iter()
            .map(|name| name.to_string())
            .collect();
        assert_eq!(names, [format!("DNSName({ROLE_WORKER})")]);
        let leaf = Leaf::from_chain_pem(chain.as_bytes()).unwrap();
        assert_eq!(leaf.identity, subject());
    }

    #[test]
    fn a_request_that_is_not_signed_with_its_key_is_refused() {
        let root = RootCa::create(SystemTime::now()).unwrap();
        let key = NewKey::generate().unwrap();
        let mut parsed = pem::parse(&key.csr_pem).unwrap().into_contents();
        let last = parsed.len() - 1;
        parsed[last] ^= 1;
        let forged = pem::encode(&pem::Pem::new("CERTIFICATE REQUEST", parsed));
        for bad in [
            forged.as_bytes(),
            b"not PEM",
            &[0xff; 10],
            &vec![b'a'; CSR_MAX + 1],
        ] {
            let error = root
                .sign(bad, &subject(), NODE_CERT_LIFE_MIN, SystemTime::now())
                .unwrap_err();
            assert!(
                error.to_string().starts_with("invalid certificate request"),
                "{error}"
            );
        }
    }

    proptest! {
        #[test]
        fn a_request_of_any_bytes_is_refused_and_never_panics(
            bytes in proptest::collection::vec(any::<u8>(), 0..300)
        ) {
            static ROOT: LazyLock<RootCa> = LazyLock::new(|| RootCa::create(SystemTime::now()).unwrap());
            let wrapped = pem::encode(&pem::Pem::new("CERTIFICATE REQUEST", bytes.clone()));
            for text in [bytes.as_slice(), wrapped.as_bytes()] {
                prop_assert!(ROOT.sign(text, &subject(), NODE_CERT_LIFE_MIN, SystemTime::now()).is_err());
            }
        }
    }
}
