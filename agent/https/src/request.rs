//! Answers one request: with a redirect, a challenge's key, an error, or a backend's response.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;

use http::header::{CONTENT_TYPE, HeaderValue, LOCATION, TRANSFER_ENCODING};
use http::{Method, Request, Response, StatusCode, Version};
use hyper::body::Body as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use swarm_proto::routes::BODY_MAX;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::io::InspectReader;

use crate::access_log::Entry;
use crate::activity::Activity;
use crate::body::{ClientBody, Content, Exchange, RequestBody, ResponseBody};
use crate::forward::{Forwarding, Refusal};
use crate::headers::{self, Kind, Scheme};
use crate::shared::Shared;

/// The logged status of a request whose client has gone before the response began, as in nginx.
const CLIENT_CLOSED: u16 = 499;

const MALFORMED: Refusal = (
    StatusCode::BAD_REQUEST,
    "the host name or the path is invalid",
);
const NO_ROUTE: Refusal = (
    StatusCode::NOT_FOUND,
    "no service has a route for this address",
);

const TOO_MANY: Refusal = (
    StatusCode::TOO_MANY_REQUESTS,
    "your address has too many requests in progress",
);

/// The connection that a request came on.
pub struct Client {
    pub shared: Arc<Shared>,
    pub addr: IpAddr,
    pub scheme: Scheme,
    pub activity: Arc<Activity>,
    /// One permit for each request that this client may start, on all its connections.
    pub requests: Arc<Semaphore>,
    /// Keeps the connection counted, also as a WebSocket.
    pub _admission: Box<dyn Send + Sync>,
}

impl Client {
    pub async fn handle(
        self: Arc<Self>,
        request: Request<ClientBody>,
    ) -> Result<Response<ResponseBody>, Infallible> {
        let mut exchange = Box::new(Exchange {
            entry: Entry {
                started: Instant::now(),
                client: self.addr,
                scheme: self.scheme,
                method: request.method().clone(),
                host: String::new(),
                uri: request.uri().clone(),
                version: request.version(),
                service: None,
                backend: None,
                retries: 0,
                status: CLIENT_CLOSED,
                bytes: 0,
            },
            busy: self.activity.begin(),
            log: Arc::clone(&self.shared.log),
            permit: Arc::clone(&self.requests).try_acquire_owned().ok(),
        });
        let response = match exchange.permit {
            Some(_) => self.respond(request, &mut exchange.entry).await,
            None => Err(TOO_MANY),
        };
        let response =
            response.unwrap_or_else(|(status, why)| text(status, format!("{status}: {why}\n")));
        exchange.entry.status = response.status().as_u16();
        Ok(response.map(|content| ResponseBody::new(content, exchange)))
    }

    async fn respond(
        self: &Arc<Self>,
        request: Request<ClientBody>,
        entry: &mut Entry,
    ) -> Result<Response<Content>, Refusal> {
        let (mut head, body) = request.into_parts();
        let authority = headers::authority(&head).ok_or(MALFORMED)?;
        entry.host = authority.host().trim_end_matches('.').to_ascii_lowercase();
        if head.method == Method::CONNECT {
            return Err((
                StatusCode::METHOD_NOT_ALLOWED,
                "this is not a forward proxy",
            ));
        } else if !head.uri.path().starts_with('/') {
            return Err(MALFORMED);
        } else if let Some(answer) = self.challenge(entry) {
            return Ok(text(StatusCode::OK, answer));
        } else if self.scheme == Scheme::Http {
            return self.redirect(entry);
        }
        let route = self
            .shared
            .table
            .load()
            .find(&entry.host, head.uri.path())
            .cloned();
        let route = route.ok_or(NO_ROUTE)?;
        entry.service = Some(Arc::clone(&route.service));
        let kind = Kind::of(&head);
        let body_max = route.body_max.or((kind != Kind::Grpc).then_some(BODY_MAX));
        if body_max.is_some_and(|max| body.size_hint().lower() > max) {
            return Err((
                StatusCode::PAYLOAD_TOO_LARGE,
                "the body exceeds the route's max-body",
            ));
        } else if !route.prefix.is_empty() && headers::has_parent_segment(head.uri.path()) {
            return Err(MALFORMED);
        }
        let upgrade = head.extensions.remove::<OnUpgrade>();
        headers::rewrite(&mut head, &authority, self.addr, kind).ok_or(MALFORMED)?;
        let (body, upload) = RequestBody::new(body, body_max, kind, &self.activity);
        // Without this header, hyper would send no body with a GET.
        if kind != Kind::Grpc && upload.is_some() && body.size_hint().exact().is_none() {
            head.headers
                .insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        let forwarding = Forwarding {
            shared: &self.shared,
            entry,
            kind,
            upload,
        };
        let mut response = forwarding.send(Request::from_parts(head, body)).await?;
        headers::remove_hop_by_hop(response.headers_mut());
        // An HTTP/1.0 backend must not end the client's connection.
        *response.version_mut() = Version::HTTP_11;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let upgrade = upgrade.filter(|_| kind == Kind::WebSocket);
            let upgrade =
                upgrade.ok_or((StatusCode::BAD_GATEWAY, "the task switched protocols"))?;
            headers::add_upgrade(response.headers_mut());
            tokio::spawn(Arc::clone(self).relay(upgrade, hyper::upgrade::on(&mut response)));
        }
        Ok(response)
    }

    /// Answers the CA, which a CDN may have redirected to HTTPS. The challenges for a host name with
    /// a certificate from a secret are for its own ACME client.
    fn challenge(&self, entry: &Entry) -> Option<String> {
        let answer = self.shared.certificates.answer(entry.uri.path())?;
        self.shared
            .table
            .load()
            .uses_acme(&entry.host)
            .then_some(answer)
    }

    fn redirect(&self, entry: &Entry) -> Result<Response<Content>, Refusal> {
        if !self.shared.table.load().has_host(&entry.host) {
            return Err(NO_ROUTE);
        }
        let target = entry.uri.path_and_query().map_or("/", |it| it.as_str());
        let location = HeaderValue::try_from(format!("https://{}{target}", entry.host));
        let mut response = text(StatusCode::PERMANENT_REDIRECT, "use HTTPS\n".to_owned());
        (response.headers_mut()).insert(LOCATION, location.map_err(|_| MALFORMED)?);
        Ok(response)
    }

    /// Copies the frames of a WebSocket in both directions, until it ends or times out.
    async fn relay(self: Arc<Self>, client: OnUpgrade, backend: OnUpgrade) {
        let _busy = self.activity.begin();
        let Ok((client, backend)) = tokio::try_join!(client, backend) else {
            return;
        };
        let [(from_client, to_client), (from_backend, to_backend)] =
            [client, backend].map(|it| tokio::io::split(TokioIo::new(it)));
        let copying = async {
            tokio::try_join!(
                self.copy(from_client, to_backend),
                self.copy(from_backend, to_client)
            )
        };
        tokio::select! {
            _ = copying => {}
            () = self.activity.expired() => {}
        }
    }

    async fn copy(
        &self,
        from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> std::io::Result<()> {
        let mut from = InspectReader::new(from, |_| self.activity.touch());
        tokio::io::copy(&mut from, &mut to).await?;
        to.shutdown().await
    }
}

fn text(status: StatusCode, text: String) -> Response<Content> {
    let mut response = Response::new(Content::Text(Some(text.into())));
    *response.status_mut() = status;
    (response.headers_mut()).insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}
