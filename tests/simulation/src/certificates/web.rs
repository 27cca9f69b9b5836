//! A manager's HTTP requests, which are slow and sometimes lose their response.

use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use parking_lot::Mutex;
use swarm_manager::acme::Web;

use super::authority::Authority;
use crate::net::ip_of;
use crate::rng::Rng;
use crate::units::{HostId, MILLI};
use crate::{scenario, world};

/// Mean delay of a request and of a response, in nanoseconds. An order thus often meets a fault.
const DELAY: u64 = 150 * MILLI;
/// On average, one in this many responses is lost.
const LOSSES: u64 = 40;

thread_local! {
    static AUTHORITY: RefCell<Authority> = RefCell::default();
}

/// The HTTP client of one process.
#[derive(Clone)]
pub struct SimWeb(Arc<Mutex<Rng>>);

impl SimWeb {
    /// Creates the client.
    pub fn shared(rng: Rng) -> Arc<dyn Web> {
        Arc::new(Self(Arc::new(Mutex::new(rng))))
    }
}

/// Returns a machine's answer to a challenge, if it has the token and the account.
fn answer(host: HostId, token: &str) -> Option<String> {
    scenario::machine_of(host).dataplane.look(|state| {
        let (open, thumbprint) = (
            &state.certificates.challenges,
            &state.certificates.thumbprint,
        );
        let is_open = open.iter().all(|it| it.tokens.iter().any(|it| it == token));
        (is_open && !thumbprint.is_empty()).then(|| format!("{token}.{thumbprint}"))
    })
}

#[async_trait::async_trait]
impl Web for SimWeb {
    async fn acme(&self, _: &str) -> Result<Box<dyn HttpClient>, Error> {
        Ok(Box::new(self.clone()))
    }

    async fn challenge(&self, addr: IpAddr, _: &str, token: &str) -> Option<Bytes> {
        let host = (0..scenario::machines() as HostId).find(|host| ip_of(*host) == addr)?;
        answer(host, token).map(Bytes::from)
    }
}

impl HttpClient for SimWeb {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let mut rng = self.0.lock();
        let (there, back) = (rng.around(DELAY), rng.around(DELAY));
        let is_lost = rng.once_in(LOSSES) && !scenario::healing();
        let challenged = rng.below(scenario::machines()) as HostId;
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            world::sleep(there).await;
            let is_answered = |token: &str| answer(challenged, token).is_some();
            let response = AUTHORITY
                .with_borrow_mut(|ca| ca.respond(head.uri.path(), &body.to_bytes(), is_answered));
            let response = response.expect("a valid ACME request");
            world::sleep(back).await;
            if is_lost {
                Err(Error::Other("the connection was reset".into()))
            } else {
                Ok(response.map(Full::<Bytes>::from).into())
            }
        })
    }
}
