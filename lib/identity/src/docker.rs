//! Certificates for the Docker API over TLS: client certificates for users, and server certificates
//! for nodes.
//!
//! The cluster's root CA issues both. Neither authenticates a node to another node, because their
//! OUs are not node roles. Extended key usage restricts each to client or to server authentication.
//! The listener checks on each connection that the user's certificate has not been revoked.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::ExtendedKeyUsagePurpose;
use rustls::ServerConfig;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use sha2::{Digest as _, Sha256};
use swarm_proto::defaults::{ROLE_CLIENT, ROLE_DOCKER, ROLE_MANAGER, ROLE_WORKER};
use swarm_proto::v1::IssueServerCertificateRequest;
use swarm_proto::v1::ca_client::CaClient;
use swarm_proto::{ClusterId, NodeId};
use zeroize::Zeroizing;

use crate::ca::{CaError, NewKey, RootCa, named_params};
use crate::cert;
use crate::identity::{Identity, IdentityError, root_store};
use crate::join::JoinError;
use crate::verify::provider;

/// The SHA-256 digest of a certificate's DER encoding.
pub type Fingerprint = [u8; 32];

/// Computes the fingerprint of a certificate.
#[must_use]
pub fn fingerprint(der: &[u8]) -> Fingerprint {
    Sha256::digest(der).into()
}

/// A newly issued user certificate and its private key.
pub struct ClientKey {
    /// The certificate without its chain, as PEM.
    pub cert_pem: String,
    /// The secret private key, PKCS#8 in PEM.
    pub key_pem: Zeroizing<String>,
    /// The fingerprint that identifies the certificate.
    pub fingerprint: Fingerprint,
}

impl fmt::Debug for ClientKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientKey")
    }
}

/// Returns whether `name` is allowed in a Docker API server certificate: an IP address, or a DNS
/// name other than the role names that nodes use to authenticate each other.
#[must_use]
pub fn is_server_name(name: &str) -> bool {
    if name.parse::<IpAddr>().is_ok() {
        return true;
    }
    let is_label = |label: &str| {
        !label.is_empty()
            && label.len() <= 63
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    let is_role = [ROLE_MANAGER, ROLE_WORKER]
        .iter()
        .any(|role| role.eq_ignore_ascii_case(name));
    name.len() <= 253 && !is_role && name.split('.').all(is_label)
}

impl RootCa {
    /// Issues a Docker API client certificate and key for the user `name`.
    ///
    /// # Errors
    /// Fails if the random number generator fails.
    pub fn client(
        &self,
        name: &str,
        cluster: &ClusterId,
        life: Duration,
        now: SystemTime,
    ) -> Result<ClientKey, CaError> {
        let key = NewKey::generate()?;
        let mut params = named_params([cluster, ROLE_CLIENT, name], Vec::new(), life, now)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let chain = self.certify(key.csr_pem.as_bytes(), params)?;
        let leaf = cert::chain_from_pem(chain.as_bytes())?.swap_remove(0);
        Ok(ClientKey {
            cert_pem: cert::to_pem("CERTIFICATE", &leaf),
            key_pem: Zeroizing::new(key.key_pem),
            fingerprint: fingerprint(&leaf),
        })
    }

    /// Issues a node's Docker API server certificate for a CSR. Returns the chain as PEM.
    ///
    /// # Errors
    /// Fails if a name ([`is_server_name`]) or the CSR ([`RootCa::sign`]) is invalid.
    pub fn sign_server(
        &self,
        csr_pem: &[u8],
        node: &NodeId,
        cluster: &ClusterId,
        names: Vec<String>,
        life: Duration,
        now: SystemTime,
    ) -> Result<String, CaError> {
        if let Some(name) = names.iter().find(|name| !is_server_name(name)) {
            return Err(CaError::Request(format!(
                "{name:?} is not a valid host name"
            )));
        }
        let mut params = named_params([cluster, ROLE_DOCKER, node], names, life, now)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        self.certify(csr_pem, params)
    }
}

/// The TLS settings of a node's Docker API. Clients need a certificate issued by the root CA.
#[derive(Clone)]
pub struct DockerServer {
    /// The configuration for new connections.
    pub config: Arc<ServerConfig>,
    /// The validity period of the server certificate.
    pub validity: cert::Validity,
    /// Requested names and addresses that were left out because they belong to another node.
    pub refused: Vec<String>,
}

impl fmt::Debug for DockerServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DockerServer({:?})", self.validity)
    }
}

/// Requests a Docker API server certificate for `names` from the manager at `addr`.
///
/// # Errors
/// Fails if the manager is unreachable or rejects the request.
pub async fn request_server(
    addr: &str,
    identity: &Arc<Identity>,
    names: Vec<String>,
) -> Result<DockerServer, JoinError> {
    let mut client = CaClient::new(identity.channel(addr)?);
    let key = NewKey::generate()?;
    let request = IssueServerCertificateRequest {
        csr_pem: key.csr_pem.clone().into(),
        names,
    };
    let response = crate::join::call(addr, client.issue_server_certificate(request)).await?;
    let roots = identity.root_pem() + &String::from_utf8_lossy(&response.client_roots_pem);
    let config = server_config(&response.cert_chain_pem, &key.key_pem, &roots);
    let unusable = |source| JoinError::InvalidResponse {
        addr: addr.to_owned(),
        source,
    };
    let (config, validity) = config.map_err(unusable)?;
    Ok(DockerServer {
        config: Arc::new(config),
        validity,
        refused: response.refused,
    })
}

fn server_config(
    chain_pem: &[u8],
    key_pem: &str,
    root_pem: &str,
) -> Result<(ServerConfig, cert::Validity), IdentityError> {
    let chain = cert::chain_from_pem(chain_pem)?;
    let validity = cert::validity(&chain[0])?;
    let roots = Arc::new(root_store(root_pem)?);
    let clients = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .build()
        .map_err(IdentityError::Verifier)?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(IdentityError::Tls)?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, cert::key_from_pem(key_pem.as_bytes())?)
        .map_err(IdentityError::Tls)?;
    // Disable TLS session resumption, which would bypass the certificate revocation check.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok((config, validity))
}

/// A user who has connected with a client certificate issued by the root CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Client {
    /// The user name in the certificate.
    pub name: String,
    /// The fingerprint, which is checked against the list of allowed certificates.
    pub fingerprint: Fingerprint,
}

/// Identifies the user of a client certificate. Node certificates are not accepted.
///
/// # Errors
/// Fails if the certificate is not a user certificate of this cluster.
pub fn client_of(der: &[u8], cluster: &ClusterId) -> Result<Client, cert::CertError> {
    let [its_cluster, unit, name] = cert::subject(der)?;
    if unit != ROLE_CLIENT || its_cluster != cluster.as_str() {
        return Err(cert::CertError::NotOurs(format!(
            "expected a user certificate of this cluster, found one for {unit} {name} in cluster {its_cluster}"
        )));
    }
    Ok(Client {
        name,
        fingerprint: fingerprint(der),
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::NodeRole;

    use super::*;
    use crate::cert::Leaf;

    fn root() -> RootCa {
        RootCa::create(SystemTime::now()).unwrap()
    }

    #[test]
    fn user_and_node_certificates_are_not_interchangeable() {
        let (root, cluster) = (root(), ClusterId::from("c1"));
        let life = Duration::from_secs(7200);
        let client = root
            .client("alice", &cluster, life, SystemTime::now())
            .unwrap();
        let chain = cert::chain_from_pem(client.cert_pem.as_bytes()).unwrap();
        let found = client_of(&chain[0], &cluster).unwrap();
        assert_eq!(found.name, "alice");
        assert_eq!(found.fingerprint, client.fingerprint);
        assert!(Leaf::from_der(&chain[0]).is_err());
        assert!(client_of(&chain[0], &ClusterId::from("c2")).is_err());
        let node = crate::testing::material(&root, "n1", NodeRole::Manager);
        let node = cert::chain_from_pem(node.chain_pem.as_bytes()).unwrap();
        assert!(client_of(&node[0], &cluster).is_err());
        assert!(!format!("{client:?}").contains("KEY"));
    }

    #[test]
    fn a_node_s_docker_api_cannot_pass_for_a_manager() {
        for good in ["h1", "h1.example.com", "10.0.0.1", "::1", "my_host"] {
            assert!(is_server_name(good), "{good}");
        }
        for bad in [
            "swarm-manager",
            "Swarm-Worker",
            "",
            "a..b",
            "*.example.com",
            "a b",
            "-a",
            "swarm-manager.",
        ] {
            assert!(!is_server_name(bad), "{bad}");
        }
        let (root, key) = (root(), NewKey::generate().unwrap());
        let sign = |name: &str| {
            root.sign_server(
                key.csr_pem.as_bytes(),
                &NodeId::from("n1"),
                &ClusterId::from("c1"),
                vec![name.to_owned()],
                Duration::from_secs(7200),
                SystemTime::now(),
            )
        };
        assert!(sign("swarm-manager").is_err());
        let chain = sign("h1").unwrap();
        assert!(Leaf::from_chain_pem(chain.as_bytes()).is_err());
        server_config(chain.as_bytes(), &key.key_pem, root.cert_pem()).unwrap();
    }
}
