//! Requests node certificates from a manager, to join a cluster or to renew.
//!
//! A joining node fetches the root certificate and checks it against the join token before it sends
//! anything else.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::ClientConfig;
use swarm_proto::v1::ca_client::CaClient;
use swarm_proto::v1::{
    GetRootCaRequest, GetRootCaResponse, IssueCertificateRequest, IssueCertificateResponse,
    NodeAvailability,
};
use tonic::transport::Channel;
use zeroize::Zeroizing;

use crate::ca::{CaError, NewKey, RootDigest};
use crate::cert::CertError;
use crate::expired;
use crate::identity::{
    AddrError, CALLS, Identity, IdentityError, KeyMaterial, check, client_builder, connect_lazy,
    finish_client, root_store,
};
use crate::net::Net;
use crate::token::JoinToken;
use crate::verify::{self, NotYetVerified};

/// Timeout of one request, including the connection setup.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum response size in bytes. A root certificate or a chain has about 2 KiB.
const RESPONSE_MAX: usize = 128 << 10;

/// An error in obtaining a certificate.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The address is not host:port.
    #[error(transparent)]
    Addr(#[from] AddrError),
    /// The server belongs to a different cluster than the token.
    #[error("remote CA does not match fingerprint. Expected: {expected} (at {addr}: {found})")]
    Fingerprint {
        /// The manager's address.
        addr: String,
        /// The root CA digest in the join token, in base 36.
        expected: String,
        /// The digest of the root CA that the server presented, in base 36.
        found: String,
    },
    /// The manager rejected the request or is unreachable.
    #[error("{addr}: {}", status.message())]
    Call {
        /// The manager's address.
        addr: String,
        /// The gRPC error.
        status: Box<tonic::Status>,
    },
    /// A gRPC server without the CA service answered, as Docker Swarm does.
    #[error(
        "{addr} is another program, such as Docker Swarm: use the address and port that `swarm join-token worker` prints on a manager"
    )]
    OtherProgram {
        /// The server's address.
        addr: String,
    },
    /// The request timed out.
    #[error("manager {addr} did not respond within {CALL_TIMEOUT:?}")]
    Timeout {
        /// The manager's address.
        addr: String,
    },
    /// The response contains an unusable certificate.
    #[error("{addr} returned an unusable certificate")]
    InvalidResponse {
        /// The manager's address.
        addr: String,
        /// The cause.
        #[source]
        source: IdentityError,
    },
    /// The issued certificate has already expired.
    #[error(
        "{addr} issued a certificate that has already expired: the clock of that manager or of this machine is wrong"
    )]
    Expired {
        /// The manager's address.
        addr: String,
    },
    /// Key generation failed.
    #[error(transparent)]
    Key(#[from] CaError),
    /// TLS could not be set up.
    #[error(transparent)]
    Tls(#[from] IdentityError),
}

impl JoinError {
    /// Returns whether a retry, with this or another manager, may succeed.
    #[must_use]
    pub fn retryable(&self) -> bool {
        match self {
            Self::Call { status, .. } => matches!(
                status.code(),
                tonic::Code::Unavailable
                    | tonic::Code::DeadlineExceeded
                    | tonic::Code::Unknown
                    | tonic::Code::Cancelled
            ),
            Self::Timeout { .. } => true,
            _ => false,
        }
    }
}

/// Fetches the root certificate (PEM) from the manager at `addr` (host:port) and checks it against
/// the digest in the token. The connection is not verified yet, so nothing else is sent on it.
///
/// # Errors
/// Fails if the manager is unreachable or its root does not match the token.
pub async fn fetch_root(
    net: &Arc<dyn Net>,
    addr: &str,
    token: &JoinToken,
) -> Result<String, JoinError> {
    let response = unchecked_root(net, addr).await?;
    let unusable = |error: CertError| JoinError::InvalidResponse {
        addr: addr.to_owned(),
        source: error.into(),
    };
    let found = RootDigest::of_pem(&response.cert_pem).map_err(unusable)?;
    if !token.matches_root(&found) {
        return Err(JoinError::Fingerprint {
            addr: addr.to_owned(),
            expected: token.digest().to_owned(),
            found: found.base36(),
        });
    }
    // Trust only the certificate whose digest was checked; ignore any others in the response.
    let chain = crate::cert::chain_from_pem(&response.cert_pem).map_err(unusable)?;
    Ok(crate::cert::to_pem("CERTIFICATE", &chain[0]))
}

/// Returns whether a manager of any swarm responds at `addr`. Does not verify its certificate.
pub async fn is_manager(net: &Arc<dyn Net>, addr: &str) -> bool {
    unchecked_root(net, addr).await.is_ok()
}

async fn unchecked_root(net: &Arc<dyn Net>, addr: &str) -> Result<GetRootCaResponse, JoinError> {
    let config = client_builder(Arc::new(NotYetVerified))?.with_no_client_auth();
    let mut client = ca_client(net, addr, config)?;
    match call(addr, client.get_root_ca(GetRootCaRequest {})).await {
        Err(JoinError::Call { addr, status }) if status.code() == tonic::Code::Unimplemented => {
            Err(JoinError::OtherProgram { addr })
        }
        result => result,
    }
}

/// Requests a new node's certificate from the manager at `addr`, which is verified against
/// `root_pem`. The token determines the role.
///
/// # Errors
/// Fails if the manager is unreachable, has another root, or rejects the token.
pub async fn request_certificate(
    net: &Arc<dyn Net>,
    addr: &str,
    root_pem: &str,
    token: &JoinToken,
    availability: NodeAvailability,
    hostname: &str,
) -> Result<KeyMaterial, JoinError> {
    let request = IssueCertificateRequest {
        token: token.as_str().to_owned(),
        availability: availability.into(),
        hostname: hostname.to_owned(),
        ..Default::default()
    };
    request_with(net, addr, root_pem, request).await
}

/// Like [`request_certificate`], but sends a request that the caller built, after adding a new CSR.
///
/// # Errors
/// Fails as [`request_certificate`] does.
pub async fn request_with(
    net: &Arc<dyn Net>,
    addr: &str,
    root_pem: &str,
    mut request: IssueCertificateRequest,
) -> Result<KeyMaterial, JoinError> {
    let key = NewKey::generate()?;
    request.csr_pem = key.csr_pem.clone().into();
    let response = call(
        addr,
        anonymous(net, addr, root_pem)?.issue_certificate(request),
    )
    .await?;
    accept(addr, response, key, root_pem)
}

/// Creates a CA client that verifies the manager and presents no client certificate.
fn anonymous(
    net: &Arc<dyn Net>,
    addr: &str,
    root_pem: &str,
) -> Result<CaClient<Channel>, JoinError> {
    let verifier = verify::managers(root_store(root_pem)?).map_err(IdentityError::Verifier)?;
    ca_client(net, addr, client_builder(verifier)?.with_no_client_auth())
}

/// Requests this node's next certificate from the manager at `addr`, over mutual TLS with the
/// current certificate.
///
/// # Errors
/// Fails if the manager is unreachable or rejects the request.
pub async fn renew_certificate(
    addr: &str,
    identity: &Arc<Identity>,
) -> Result<KeyMaterial, JoinError> {
    let key = NewKey::generate()?;
    let mut request = IssueCertificateRequest {
        csr_pem: key.csr_pem.clone().into(),
        ..Default::default()
    };
    let root_pem = identity.root_pem();
    let mut client = CaClient::new(identity.channel(addr)?).max_decoding_message_size(RESPONSE_MAX);
    // Try mutual TLS even if the certificate seems expired: the local clock may be wrong.
    let mut response = call(addr, client.issue_certificate(request.clone())).await;
    if response.is_err() && identity.validity().expired(SystemTime::now()) {
        expired::prove(&mut request, &identity.material())?;
        response = call(
            addr,
            anonymous(identity.net(), addr, &root_pem)?.issue_certificate(request),
        )
        .await;
    }
    accept(addr, response?, key, &root_pem)
}

fn ca_client(
    net: &Arc<dyn Net>,
    addr: &str,
    config: ClientConfig,
) -> Result<CaClient<Channel>, JoinError> {
    let config = Arc::new(finish_client(config));
    let channel = connect_lazy(Arc::clone(net), addr, CALLS, move || Arc::clone(&config))?;
    Ok(CaClient::new(channel).max_decoding_message_size(RESPONSE_MAX))
}

pub(crate) async fn call<T>(
    addr: &str,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, JoinError> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(JoinError::Call {
            addr: addr.to_owned(),
            status: Box::new(status),
        }),
        Err(_) => Err(JoinError::Timeout {
            addr: addr.to_owned(),
        }),
    }
}

fn accept(
    addr: &str,
    response: IssueCertificateResponse,
    key: NewKey,
    root_pem: &str,
) -> Result<KeyMaterial, JoinError> {
    let material = KeyMaterial {
        chain_pem: String::from_utf8_lossy(&response.cert_chain_pem).into_owned(),
        key_pem: Zeroizing::new(key.key_pem),
        // Accept a new root CA in the response: the manager was verified against the current root.
        root_pem: if response.root_pem.is_empty() {
            root_pem.to_owned()
        } else {
            String::from_utf8_lossy(&response.root_pem).into_owned()
        },
    };
    let leaf = check(&material).map_err(|source| JoinError::InvalidResponse {
        addr: addr.to_owned(),
        source,
    })?;
    if leaf.validity.expired(SystemTime::now()) {
        return Err(JoinError::Expired {
            addr: addr.to_owned(),
        });
    }
    Ok(material)
}
