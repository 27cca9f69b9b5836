//! An ACME server (RFC 8555) that verifies no signatures and issues short-lived certificates.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::Response;
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair};
use serde_json::{Value, json};

use super::ledger;
use crate::units::WALL_START;
use crate::{check, world};

const URL: &str = "https://ca.test";

struct Order {
    host: String,
    status: &'static str,
    chain: String,
    lags: bool,
}

/// The server's orders; an order's number is its index.
#[derive(Default)]
pub struct Authority(Vec<Order>);

fn decoded(value: &Value) -> Result<Vec<u8>> {
    Ok(URL_SAFE_NO_PAD.decode(value.as_str().unwrap_or_default())?)
}

fn problem(kind: &str) -> Value {
    json!({"type": format!("urn:ietf:params:acme:error:{kind}")})
}

impl Authority {
    /// Answers a request. `is_answered` tries a challenge's token, should the request start one.
    pub fn respond(
        &mut self,
        path: &str,
        body: &[u8],
        is_answered: impl FnOnce(&str) -> bool,
    ) -> Result<Response<String>> {
        let signed: Value = serde_json::from_slice(body).unwrap_or_default();
        let payload: Value =
            serde_json::from_slice(&decoded(&signed["payload"])?).unwrap_or_default();
        let (kind, number) = path[1..].split_once('/').unwrap_or((&path[1..], ""));
        let number = number.parse().unwrap_or(self.0.len());
        if kind == "new-order" {
            let host = payload["identifiers"][0]["value"].as_str();
            self.0.push(Order {
                host: host.context("no identifier")?.to_owned(),
                status: "pending",
                chain: String::new(),
                lags: number % 2 == 1,
            });
        }
        let url = |kind: &str| format!("{URL}/{kind}/{number}");
        let response = Response::builder()
            .header("Replay-Nonce", "nonce")
            .header("Location", url("order"));
        let Some(order) = self.0.get_mut(number) else {
            // The client reads only the headers of the responses for nonces and accounts.
            let [nonce, account, order] =
                ["nonce", "account", "order"].map(|it| format!("{URL}/new-{it}"));
            let directory = json!({"newNonce": nonce, "newAccount": account, "newOrder": order});
            return Ok(response.body(directory.to_string())?);
        };
        let token = format!("token-{number}");
        match (kind, order.status) {
            ("challenge", "pending") => {
                order.status = if is_answered(&token) {
                    "ready"
                } else {
                    "invalid"
                }
            }
            ("finalize", "ready") => {
                (order.chain, order.status) = (issue(&order.host, &payload)?, "valid")
            }
            ("finalize", _) => {
                return Ok(response
                    .status(403)
                    .body(problem("orderNotReady").to_string())?);
            }
            // Every other download meets a database replica that lacks the certificate at first.
            ("certificate", _) if std::mem::take(&mut order.lags) => {
                return Ok(response
                    .status(404)
                    .body(problem("malformed").to_string())?);
            }
            ("certificate", _) => return Ok(response.body(order.chain.clone())?),
            _ => {}
        }
        let status = order.status.replace("ready", "valid");
        let error = (status == "invalid").then(|| problem("connection"));
        let challenge = json!({
            "type": "http-01",
            "url": url("challenge"),
            "token": token,
            "status": status,
            "error": error,
        });
        let body = match kind {
            "challenge" => challenge,
            "authorization" => json!({
                "identifier": {"type": "dns", "value": order.host},
                "status": status,
                "challenges": [challenge],
            }),
            "new-order" | "order" | "finalize" => json!({
                "status": order.status,
                "authorizations": [url("authorization")],
                "finalize": url("finalize"),
                "certificate": url("certificate"),
            }),
            _ => bail!("unknown path {path}"),
        };
        Ok(response.body(body.to_string())?)
    }
}

fn issue(host: &str, payload: &Value) -> Result<String> {
    let mut request = CertificateSigningRequestParams::from_der(&decoded(&payload["csr"])?.into())?;
    let now =
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_nanos(WALL_START as u64 + world::now());
    (request.params.not_before, request.params.not_after) = (now, now + ledger::lifetime());
    let issuer = Issuer::new(CertificateParams::default(), KeyPair::generate()?);
    let chain = request.signed_by(&issuer)?.pem();
    ledger::issued(host, &chain).unwrap_or_else(check::report_violation);
    Ok(chain)
}
