//! The connection that a request came on.

use std::net::IpAddr;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Method, Request};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::access_log::Entry;
use crate::activity::Activity;
use crate::headers::{Scheme, address_value};
use crate::own_response::RequestError;
use crate::quota::{Admission, Permit};
use crate::shared::Shared;
use crate::traffic::CLIENT_CLOSED;

pub struct Client {
    pub shared: Arc<Shared>,
    /// The other end of the socket.
    pub peer: IpAddr,
    /// The same, or the address that the PROXY protocol has named.
    pub sender: IpAddr,
    pub sender_text: HeaderValue,
    pub scheme: Scheme,
    pub activity: Arc<Activity>,
    /// `None` for a trusted proxy, whose requests count against their own clients.
    pub admission: Option<Arc<Admission>>,
    /// Keeps the connection counted, also after an upgrade.
    pub _connection: Option<OwnedSemaphorePermit>,
}

impl Client {
    /// Begins the log entry of a request, with the client and the scheme that a trusted proxy names.
    pub fn entry<B>(&self, request: &Request<B>) -> Entry {
        let (client, scheme) = self.origin(request.headers());
        Entry {
            started: Instant::now(),
            client,
            client_text: if client == self.sender {
                self.sender_text.clone()
            } else {
                address_value(client)
            },
            scheme,
            method: request.method().clone(),
            host: String::new(),
            uri: request.uri().clone(),
            version: request.version(),
            route: None,
            backend: None,
            retries: 0,
            status: CLIENT_CLOSED,
            error: None,
            bytes: 0,
        }
    }

    fn origin(&self, headers: &HeaderMap) -> (IpAddr, Scheme) {
        let trust = &self.shared.settings.load().trust;
        let scheme = match self.scheme {
            Scheme::Http if !trust.was_secure(self.peer, self.sender, headers) => Scheme::Http,
            _ => Scheme::Https,
        };
        (trust.client(self.sender, headers), scheme)
    }

    /// Counts a request of `client`. Returns `None` if it has too many.
    pub fn permit(&self, client: IpAddr) -> Option<Permit> {
        match &self.admission {
            _ if client != self.sender => self.shared.quotas.admit(client)?.permit(),
            Some(own) => Arc::clone(own).permit(),
            None => Some(Permit::default()),
        }
    }

    /// Logs a request that could not be parsed.
    pub fn log_unparsed(&self, (status, why): RequestError) {
        let mut entry = self.entry(&Request::new(()));
        entry.method = Method::from_bytes(b"-").unwrap_or_default();
        (entry.status, entry.error) = (status.as_u16(), Some(why));
        self.shared.log.record(&entry);
    }
}
