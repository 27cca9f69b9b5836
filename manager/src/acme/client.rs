//! The HTTP client of the ACME library.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use instant_acme::{Account, AccountBuilder, BodyWrapper, BytesResponse, Error, HttpClient};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};

use crate::timing::REQUEST_TIMEOUT;

/// Maximum size of a response, in bytes.
const RESPONSE_MAX: usize = 256 << 10;

/// Returns a client builder that trusts only `roots`.
pub(super) fn builder(roots: RootCertStore) -> Result<reqwest::ClientBuilder, Error> {
    let tls =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(other)?
            .with_root_certificates(roots)
            .with_no_client_auth();
    let builder = reqwest::Client::builder().tls_backend_preconfigured(tls);
    Ok(builder.redirect(reqwest::redirect::Policy::none()))
}

/// Returns a builder of accounts that trusts the system's roots and those in `trusted_pem`.
pub(super) async fn accounts(trusted_pem: &str) -> Result<AccountBuilder, Error> {
    let system = tokio::task::spawn_blocking(rustls_native_certs::load_native_certs);
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(system.await.map_err(other)?.certs);
    roots.add_parsable_certificates(
        CertificateDer::pem_slice_iter(trusted_pem.as_bytes()).flatten(),
    );
    let client = builder(roots)?
        .https_only(true)
        .timeout(REQUEST_TIMEOUT)
        .build();
    Ok(Account::builder_with_http(Box::new(Client(
        client.map_err(other)?,
    ))))
}

pub(super) fn other(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Other(error.into())
}

struct Client(reqwest::Client);

impl HttpClient for Client {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let client = self.0.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let request = http::Request::from_parts(head, body.to_bytes());
            let response = client.execute(request.try_into().map_err(other)?).await;
            let (head, body) = http::Response::from(response.map_err(other)?).into_parts();
            let body = Limited::new(body, RESPONSE_MAX)
                .collect()
                .await
                .map_err(other)?;
            Ok(http::Response::from_parts(head, Full::new(body.to_bytes())).into())
        })
    }
}
