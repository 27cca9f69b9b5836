//! Runs the leader's loop against a scripted CA, in paused time.

use std::net::IpAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::Response;
use http_body_util::{BodyExt as _, Full};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use parking_lot::Mutex;
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair};
use serde_json::{Value, json};
use swarm_proto::time::timestamp;
use swarm_proto::v1::{AcmeAccount, Certificate, Cluster, IssuedCertificate, Route};
use swarm_store::Consensus as _;
use swarm_store::testing::{LocalConsensus, cluster, create, network, service, update};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::certificates::tests::DAY;

const HOST: &str = "a.example";

/// A CA whose certificates are valid from day 0 to day 90.
#[derive(Default)]
struct Script {
    /// The status and the chain of each order.
    orders: Vec<(&'static str, String)>,
    /// Each answers one request for its path: with a status, and the kind of a problem if any.
    faults: Vec<(&'static str, u16, &'static str)>,
    /// Whether it wants the certificate of the first order replaced.
    recalls: bool,
    /// Whether a challenge fails, and its order stays pending.
    retries_challenges: bool,
    /// The path and the payload of each request.
    requests: Vec<(String, Value)>,
}

fn decoded(value: &Value) -> Vec<u8> {
    URL_SAFE_NO_PAD
        .decode(value.as_str().unwrap_or(""))
        .unwrap()
}

fn issue(payload: &Value) -> String {
    let der = decoded(&payload["csr"]).into();
    let mut request = CertificateSigningRequestParams::from_der(&der).unwrap();
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    (request.params.not_before, request.params.not_after) = (epoch, epoch + 90 * DAY);
    request.params.use_authority_key_identifier_extension = true;
    let issuer = Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap());
    request.signed_by(&issuer).unwrap().pem()
}

impl Script {
    fn respond(&mut self, path: &str, payload: &Value, tokens: &[String]) -> (u16, String) {
        self.requests.push((path.to_owned(), payload.clone()));
        if let Some(at) = self.faults.iter().position(|it| it.0 == path) {
            let (_, status, kind) = self.faults.remove(at);
            let problem = (!kind.is_empty()).then(|| json!({"type": kind}).to_string());
            return (status, problem.unwrap_or_default());
        }
        let (kind, number) = path.split_once('/').unwrap_or((path, ""));
        let number = number.parse().unwrap_or(self.orders.len());
        if kind == "new-order" {
            self.orders.push(("pending", String::new()));
        }
        let url = |kind: &str| format!("https://ca.test/{kind}/{number}");
        let body = match (kind, self.orders.get_mut(number)) {
            ("info", _) => {
                let is_recalled = std::mem::take(&mut self.recalls);
                let month = if is_recalled { 1 } else { 3 };
                let [start, end] = [1, 4].map(|day| format!("1970-0{month}-0{day}T00:00:00Z"));
                json!({"suggestedWindow": {"start": start, "end": end}})
            }
            (_, None) => json!({
                "newNonce": "https://ca.test/nonce",
                "newAccount": "https://ca.test/account",
                "newOrder": "https://ca.test/new-order",
                "revokeCert": "https://ca.test/revoke",
                "renewalInfo": "https://ca.test/info",
            }),
            ("certificate", Some((_, chain))) => return (200, chain.clone()),
            ("authorization" | "challenge", Some((status, _))) => {
                let token = format!("token{number}");
                let challenge = json!({
                    "type": "http-01", "url": url("challenge"), "status": "pending", "token": token,
                    "error": self.retries_challenges.then(|| json!({"type": "dns"})),
                });
                if kind == "challenge" {
                    assert_eq!(tokens, [token], "the nodes get the token first");
                    *status = if self.retries_challenges {
                        "pending"
                    } else {
                        "ready"
                    };
                    return (200, challenge.to_string());
                }
                let identifier = json!({"type": "dns", "value": HOST});
                json!({"identifier": identifier, "status": "pending", "challenges": [challenge]})
            }
            (_, Some(order)) => {
                if kind == "finalize" {
                    let why = "a former leader's validation may still fail the order";
                    assert_eq!(tokens, [format!("token{number}")], "{why}");
                    *order = ("valid", issue(payload));
                }
                json!({
                    "status": order.0,
                    "authorizations": [url("authorization")],
                    "finalize": url("finalize"),
                    "certificate": url("certificate"),
                    "replaces": payload["replaces"],
                })
            }
        };
        (200, body.to_string())
    }
}

#[derive(Clone)]
struct World {
    script: Arc<Mutex<Script>>,
    consensus: Arc<LocalConsensus>,
}

#[async_trait::async_trait]
impl Web for World {
    async fn acme(&self, _: &str) -> Result<Box<dyn HttpClient>, Error> {
        Ok(Box::new(self.clone()))
    }

    async fn challenge(&self, _: IpAddr, _: &str, _: &str) -> Option<Bytes> {
        None
    }
}

impl HttpClient for World {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let world = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let signed: Value = serde_json::from_slice(&body.to_bytes()).unwrap_or_default();
            let payload = serde_json::from_slice(&decoded(&signed["payload"])).unwrap_or_default();
            let served = certificates::served(&world.consensus.store().state());
            let (tokens, mut script) = (served.challenges.unwrap().tokens, world.script.lock());
            let (status, body) = script.respond(&head.uri.path()[1..], &payload, &tokens);
            let order = script.orders.len().saturating_sub(1);
            let mut response = Response::builder()
                .status(status)
                .header("Replay-Nonce", "nonce")
                .header("Location", format!("https://ca.test/order/{order}"));
            if status == 429 {
                response = response.header("Retry-After", "7200");
            }
            Ok(response.body(Full::<Bytes>::from(body)).unwrap().into())
        })
    }
}

impl World {
    /// Starts a leader on day 10, with a route for [`HOST`].
    fn start(script: Script) -> Self {
        let consensus = LocalConsensus::new();
        let mut ingress = network("in", "ingress", "10.255.0.0/16");
        ingress.spec.as_mut().unwrap().ingress = true;
        let mut web = service("web", "web", &[]);
        web.spec.as_mut().unwrap().routes = Some(vec![Route::at(HOST)].into());
        for action in [create(cluster("c1")), create(ingress), create(web)] {
            consensus.write([action]).unwrap();
        }
        let start = Instant::now();
        let context = LoopContext {
            consensus: consensus.clone(),
            term: 1,
            node_id: "local".into(),
            clock: Arc::new(move || 10 * DAY + start.elapsed()),
            cancel: CancellationToken::new(),
        };
        let (script, changes) = (Arc::new(Mutex::new(script)), AssetChanges::default());
        let world = Self { script, consensus };
        tokio::spawn(run(context, changes.subscribe(), Arc::new(world.clone())));
        tokio::spawn(changes.follow(world.consensus.store().clone()));
        world
    }

    fn with_faults(faults: Vec<(&'static str, u16, &'static str)>) -> Self {
        Self::start(Script {
            faults,
            ..Script::default()
        })
    }

    async fn until(&self, is_done: impl Fn(&Certificate) -> bool) -> Certificate {
        let store = self.consensus.store();
        let mut state = store.state();
        loop {
            if let Some(record) = state.certificate_of(HOST).filter(|it| is_done(it)) {
                return Certificate::clone(record);
            }
            let next = tokio::time::timeout(DAY, store.wait_for(state.index() + 1)).await;
            state = next.unwrap_or_else(|_| panic!("stuck at {:?}", state.certificate_of(HOST)));
        }
    }

    /// Waits until the certificate of the order with this number is stored.
    async fn issued(&self, number: usize) -> Certificate {
        let is_it = |issued: &IssuedCertificate| {
            let script = self.script.lock();
            script
                .orders
                .get(number)
                .is_some_and(|order| issued.chain_pem == order.1)
        };
        self.until(|record| record.issued.iter().any(is_it)).await
    }

    fn payloads(&self, path: &str) -> Vec<Value> {
        let script = self.script.lock();
        let found = script.requests.iter().filter(|it| it.0 == path);
        found.map(|it| it.1.clone()).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn an_issued_certificate_outlasts_failed_downloads_and_an_outage() {
    let world = World::with_faults(vec![("certificate/0", 404, "malformed"); 20]);
    world.until(|record| record.failure.is_some()).await;
    world
        .script
        .lock()
        .faults
        .extend([("nonce", 503, ""), ("order/0", 500, "")]);
    let record = world.issued(0).await;
    assert_eq!((record.failure, record.order), (None, None));
    assert_eq!(world.payloads("new-order").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_dead_order_is_replaced() {
    let world = World::with_faults(vec![("order/0", 404, ""); 1000]);
    world.issued(1).await;
    assert_eq!(world.payloads("new-order").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_failed_challenge_is_explained_while_its_order_is_pending() {
    let world = World::start(Script {
        retries_challenges: true,
        ..Script::default()
    });
    let record = world.until(|record| record.failure.is_some()).await;
    let cause = record.failure.unwrap().cause;
    assert!(cause.contains("resolve"), "{cause}");
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_honoured_and_a_deactivated_account_is_replaced() {
    let start = Instant::now();
    let faults = vec![
        ("new-order", 429, "rateLimited"),
        ("new-order", 401, "unauthorized"),
    ];
    let world = World::with_faults(faults);
    world.issued(0).await;
    assert!(start.elapsed() >= Duration::from_secs(7200));
    assert_eq!(world.payloads("account").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_recalled_certificate_is_replaced_early() {
    let world = World::start(Script {
        recalls: true,
        ..Script::default()
    });
    world.issued(1).await;
    let orders = world.payloads("new-order");
    assert!(orders[0]["replaces"].is_null() && orders[1]["replaces"].is_string());
}

#[tokio::test(start_paused = true)]
async fn a_certificate_is_revoked_only_after_one_with_a_new_key_is_stored() {
    let world = World::with_faults(vec![("finalize/1", 503, "")]);
    let mut record = world.issued(0).await;
    let old = record.issued.clone().unwrap();
    (record.requested_at, record.to_revoke) = (Some(timestamp(DAY)), vec![old.clone()]);
    world.consensus.write([update(record)]).unwrap();
    let failed = world.until(|record| record.failure.is_some()).await;
    assert_eq!(failed.issued.as_ref(), Some(&old));
    assert!(world.payloads("revoke").is_empty());
    let done = world.until(|record| record.to_revoke.is_empty()).await;
    assert_ne!(done.issued.unwrap().key_pem, old.key_pem);
    assert_eq!(world.payloads("revoke").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_new_account_outlasts_a_conflicting_write() {
    let consensus = LocalConsensus::new();
    consensus.write([create(cluster("c1"))]).unwrap();
    let records = Records(LoopContext {
        consensus: consensus.clone(),
        term: 1,
        node_id: "local".into(),
        clock: Arc::new(|| DAY),
        cancel: CancellationToken::new(),
    });
    consensus.hold(true);
    let admin = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut changed = Cluster::clone(records.state().cluster().unwrap());
        changed.acme_unconfirmed = true;
        consensus.write([update(changed)]).unwrap();
        consensus.hold(false);
    };
    let (stored, ()) = tokio::join!(records.store_account(Some(AcmeAccount::default())), admin);
    stored.unwrap();
    let state = records.state();
    let found = state.cluster().unwrap();
    assert!(found.acme_unconfirmed && found.acme_account.is_some());
}
