//! Decides what follows from a failed request to the CA. Pure.

use std::time::{Duration, UNIX_EPOCH};

use http::header::{DATE, RETRY_AFTER};
use instant_acme::{Error, Problem};
use swarm_store::ProposeError;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// How long a CA's database replicas may lack a new object.
const LAG: Duration = Duration::from_secs(20);
/// Maximum delay that a CA can ask for. Let's Encrypt's longest limits count a week.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// Why a step has not succeeded.
#[derive(Debug)]
pub(super) enum Stop {
    Ca(Box<Fault>),
    Store(ProposeError),
}

impl From<ProposeError> for Stop {
    fn from(error: ProposeError) -> Self {
        Self::Store(error)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Reading the directory, and registering or changing the account.
    Account,
    Place,
    /// Reading an order, and waiting until it is valid.
    Await,
    Validate,
    Finalize,
    Download,
    /// Checking the certificate's name, key and expiry.
    Check,
    /// Waiting until the certificate's validity begins.
    Mature,
    Revoke,
}

/// The CA's last reply before an error.
#[derive(Clone, Debug, Default)]
pub(super) struct Reply {
    /// `None` if there was no response.
    pub status: Option<u16>,
    /// Whether the request was about the account or its objects, not the directory or a nonce.
    pub is_signed: bool,
    pub retry_after: Option<Duration>,
    /// The `detail` and the `instance` of a problem document.
    pub words: Vec<String>,
}

impl Reply {
    pub fn new(is_signed: bool, head: &http::response::Parts, body: &[u8], now: Duration) -> Self {
        let header = |name| {
            Some(
                head.headers
                    .get::<http::HeaderName>(name)?
                    .to_str()
                    .ok()?
                    .trim(),
            )
        };
        let date = |text: &str| {
            httpdate::parse_http_date(text)
                .ok()?
                .duration_since(UNIX_EPOCH)
                .ok()
        };
        let retry_after = header(RETRY_AFTER).and_then(|text| {
            if !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit()) {
                return Some(Duration::from_secs(text.parse().unwrap_or(u64::MAX)));
            }
            Some(date(text)?.saturating_sub(header(DATE).and_then(date).unwrap_or(now)))
        });
        let document: serde_json::Value = if head.status.is_success() {
            serde_json::Value::Null
        } else {
            serde_json::from_slice(body).unwrap_or_default()
        };
        let words = ["detail", "instance"].map(|key| document[key].as_str().map(str::to_owned));
        Self {
            status: Some(head.status.as_u16()),
            is_signed,
            retry_after: retry_after.map(|delay| delay.min(RETRY_AFTER_MAX)),
            words: words.into_iter().flatten().collect(),
        }
    }

    /// Whether the reply says nothing about the request itself.
    pub fn is_temporary(&self) -> bool {
        !self.is_signed || matches!(self.status, None | Some(408 | 429 | 500..))
    }

    pub fn is_success(&self) -> bool {
        matches!(self.status, Some(200..300))
    }
}

#[derive(Debug)]
pub(super) struct Fault {
    pub step: Step,
    pub error: Error,
    pub reply: Reply,
}

/// How far the stored order has come.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    /// Time since it was placed or, later, finalized.
    pub age: Duration,
    /// Whether the CA may have issued its certificate.
    pub is_finalized: bool,
    /// Whether a user has asked for a new certificate.
    pub is_urged: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remedy {
    /// Keep the order, and ask again in a moment.
    Repeat,
    /// Keep the order for the next attempt.
    Resume,
    /// Place another order now, and keep this one only if that fails.
    Replace,
    /// The order has failed. The next attempt places another.
    Discard,
    /// Register another account.
    Register,
}

/// Returns the last part of a problem's type, such as "dns".
fn kind(problem: &Problem) -> &str {
    let full = problem.r#type.as_deref().unwrap_or_default();
    let detail = problem.detail.as_deref().unwrap_or_default();
    match full.rsplit(':').next().unwrap_or_default() {
        // Some CAs report a failed lookup as a failed connection, and say so only in the text.
        "connection"
            if ["could not resolve", "no such host"]
                .iter()
                .any(|it| detail.contains(it)) =>
        {
            "dns"
        }
        kind => kind,
    }
}

impl Fault {
    /// Returns the kind of the CA's problem document; empty if there is none.
    pub fn kind(&self) -> &str {
        match &self.error {
            Error::Api(problem) => kind(problem),
            _ => "",
        }
    }

    /// Whether the CA's message has `word`, in any case.
    pub fn mentions(&self, word: &str) -> bool {
        self.reply
            .words
            .iter()
            .any(|text| text.to_lowercase().contains(word))
    }

    /// Whether the CA no longer accepts the account. RFC 8555, 7.3.6 has 401 for that, but Let's
    /// Encrypt answers 403, as for other refusals.
    pub fn has_lost_account(&self) -> bool {
        let has_ended = ["deactivated", "revoked", "not valid", "disabled"];
        let has_ended = self.mentions("account") && has_ended.iter().any(|it| self.mentions(it));
        self.step != Step::Account
            && match self.kind() {
                "accountDoesNotExist" => true,
                "unauthorized" => self.reply.status == Some(401) || has_ended,
                _ => false,
            }
    }

    /// Whether the CA itself is at fault, and counts no failure against the host name.
    pub fn is_outage(&self) -> bool {
        (self.reply.is_temporary() && self.reply.status != Some(429))
            || matches!(self.step, Step::Await | Step::Download | Step::Mature)
                && !self.has_failed_order()
    }

    /// Whether the order or its challenge says that it has failed.
    pub fn has_failed_order(&self) -> bool {
        self.reply.is_success() && matches!(self.error, Error::Api(_))
    }

    /// Returns how long the CA has asked to wait.
    pub fn delay(&self) -> Option<Duration> {
        let delay = self.reply.retry_after?;
        match self.error {
            Error::Timeout(_) => Some(delay.min(HOUR)),
            _ => (!self.reply.is_success()).then_some(delay),
        }
    }

    /// Decides on the stored order. The further it has come, the longer it is kept.
    pub fn remedy(&self, order: Progress) -> Remedy {
        let status = self.reply.status.unwrap_or_default();
        if self.has_lost_account() {
            return Remedy::Register;
        }
        match self.step {
            Step::Account | Step::Place | Step::Mature | Step::Revoke => return Remedy::Resume,
            Step::Check => return Remedy::Discard,
            _ if self.has_failed_order() => return Remedy::Discard,
            _ if !self.reply.is_signed || status == 429 => return Remedy::Resume,
            _ => {}
        }
        // A former leader may have just finalized an order that is no longer ready.
        let is_race = matches!(self.kind(), "orderNotReady" | "badNonce");
        let is_refused = (400..500).contains(&status) && !self.reply.is_temporary() && !is_race;
        let patience = match self.step {
            Step::Download if order.is_urged => 5 * MINUTE,
            Step::Download => DAY,
            _ if order.is_urged => LAG,
            Step::Finalize if is_refused && status != 404 => LAG,
            _ if is_refused && order.is_finalized => 5 * MINUTE,
            _ if is_refused => LAG,
            _ if status >= 500 && order.is_finalized => DAY,
            _ => HOUR,
        };
        let may_hurry = self.delay().is_none();
        if order.age >= patience && (may_hurry || status < 500) {
            Remedy::Replace
        } else if (status == 404 || is_race) && may_hurry {
            Remedy::Repeat
        } else {
            Remedy::Resume
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns the fault after a signed request. Without a `kind`, the body is no JSON.
    pub fn fault(step: Step, status: u16, kind: &str, detail: &str) -> Fault {
        let kind = (!kind.is_empty()).then(|| format!("urn:ietf:params:acme:error:{kind}"));
        let body = kind.map(|kind| serde_json::json!({"type": kind, "detail": detail}).to_string());
        let body = body.unwrap_or_default();
        let error = serde_json::from_str(&body).map_or_else(Error::Json, Error::Api);
        let head = http::Response::builder().status(status).body(()).unwrap();
        let reply = Reply::new(true, &head.into_parts().0, body.as_bytes(), DAY);
        Fault { step, error, reply }
    }

    #[test]
    fn an_order_is_kept_by_its_step_the_status_and_its_age() {
        use Remedy::{Discard, Register, Repeat, Replace, Resume};
        use Step::{Await, Download, Finalize, Place, Validate};
        let progress = |age, is_finalized| Progress {
            age,
            is_finalized,
            is_urged: false,
        };
        for (step, status, kind, order, remedy) in [
            (Download, 404, "malformed", progress(HOUR, true), Repeat),
            (Download, 403, "unauthorized", progress(HOUR, true), Resume),
            (Download, 404, "", progress(DAY, true), Replace),
            (Validate, 404, "malformed", progress(LAG / 2, false), Repeat),
            (Validate, 200, "unauthorized", progress(LAG, false), Discard),
            (Await, 404, "", progress(MINUTE, false), Replace),
            (Await, 404, "", progress(MINUTE, true), Repeat),
            (Await, 404, "", progress(HOUR, true), Replace),
            (Await, 503, "", progress(HOUR, true), Resume),
            (Await, 429, "rateLimited", progress(DAY, true), Resume),
            (
                Finalize,
                403,
                "orderNotReady",
                progress(MINUTE, true),
                Repeat,
            ),
            (Finalize, 400, "badCSR", progress(MINUTE, true), Replace),
            (Place, 401, "unauthorized", progress(LAG, false), Register),
            (Place, 403, "unauthorized", progress(LAG, false), Resume),
        ] {
            let fault = fault(step, status, kind, "why");
            assert_eq!(fault.remedy(order), remedy, "{fault:?} {order:?}");
        }
        let mut processing = fault(Await, 200, "", "");
        processing.error = Error::Timeout(None);
        assert_eq!(processing.remedy(progress(MINUTE, true)), Resume);
        assert_eq!(processing.remedy(progress(HOUR, true)), Replace);
        let mut no_nonce = fault(Await, 503, "", "");
        no_nonce.reply.is_signed = false;
        assert_eq!(no_nonce.remedy(progress(2 * DAY, true)), Resume);
        let ended = r#"Account is not valid, has status "deactivated""#;
        assert!(fault(Await, 403, "unauthorized", ended).has_lost_account());
    }

    #[test]
    fn retry_after_has_two_forms_and_a_bound() {
        for (text, delay) in [
            ("3600", Some(HOUR)),
            ("Fri, 02 Jan 1970 01:00:00 GMT", Some(HOUR)),
            ("Thu, 01 Jan 1970 00:00:00 GMT", Some(Duration::ZERO)),
            ("99999999999999999999999", Some(RETRY_AFTER_MAX)),
            ("soon", None),
        ] {
            let head = http::Response::builder().header(RETRY_AFTER, text).body(());
            let reply = Reply::new(true, &head.unwrap().into_parts().0, b"", DAY);
            assert_eq!(reply.retry_after, delay, "{text}");
        }
    }
}
