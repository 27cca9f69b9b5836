//! Asks the CA when to renew each certificate (ARI, RFC 9773). That is how it announces a revocation.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use instant_acme::{CertificateIdentifier, Error};
use swarm_proto::backoff::Backoff;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::{Certificate, IssuedCertificate};
use swarm_store::State;

use super::account::Accounts;
use super::client::Replies;
use super::explain::one_line;
use crate::certificates::{self, RETRY_MAX, RETRY_SOON, before_expiry, expiry, renewal_time};
use crate::timing::RENEWAL_INFO_INTERVAL;

/// Minimum interval between the requests about one certificate.
const INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The result of a request.
#[derive(Debug, Default)]
pub(super) struct Answer {
    /// The certificate that it is about.
    chain: Bytes,
    /// When to ask again; `None` if the request has failed.
    interval: Option<Duration>,
    /// Whether the certificate must be replaced at once, or while it is new.
    is_urgent: bool,
}

#[derive(Debug, Default)]
struct Last {
    chain: Bytes,
    next: Duration,
    /// Numbers of urgent answers and of failures in a row.
    urgent: u32,
    failed: u32,
}

/// When to ask about each host name. It is not stored, so a new leader asks about all.
#[derive(Debug, Default)]
pub(super) struct Inquiries {
    last: BTreeMap<String, Last>,
    running: BTreeSet<String>,
}

impl Inquiries {
    /// Returns when to ask about each of the `ordered` host names whose renewal is not due anyway.
    pub fn schedule<'a>(
        &mut self,
        state: &State,
        ordered: &BTreeMap<&'a str, Duration>,
        now: Duration,
    ) -> Vec<(&'a str, Duration)> {
        self.last.retain(|host, _| ordered.contains_key(&**host));
        let config = certificates::config(state);
        let idle = ordered.keys().filter(|it| !self.running.contains(**it));
        let due = idle.filter_map(|host| {
            let record = state.certificate_of(host)?;
            let issued = record
                .issued
                .as_ref()
                .filter(|_| renewal_time(record, &config) > now)?;
            let last = self.last.get(*host);
            let last = last.filter(|it| it.chain == issued.chain_pem || it.urgent > 0);
            Some((*host, last.map_or(Duration::ZERO, |it| it.next)))
        });
        due.collect()
    }

    pub fn begin(&mut self, host: &str) {
        self.running.insert(host.to_owned());
    }

    pub fn end(&mut self, host: String, answer: Answer, now: Duration) {
        self.running.remove(&host);
        let last = self.last.entry(host).or_default();
        let count = |is_again, count: u32| if is_again { count.saturating_add(1) } else { 0 };
        last.urgent = count(answer.is_urgent, last.urgent);
        last.failed = count(answer.interval.is_none(), last.failed);
        let backoff = |max, count| {
            Backoff::new(6 * INTERVAL_MIN, max)
                .with_factor(16)
                .delay_after(count)
        };
        let delay = match answer.interval {
            None => backoff(RETRY_SOON, last.failed),
            // A CA that wants every new certificate replaced must not cause a series of orders.
            Some(_) if answer.is_urgent => backoff(RETRY_MAX, last.urgent),
            Some(interval) => interval.clamp(INTERVAL_MIN, RETRY_MAX),
        };
        (last.chain, last.next) = (answer.chain, now + delay);
    }
}

/// Returns the name by which the CA knows a certificate.
pub(super) fn identifier(issued: &IssuedCertificate) -> Option<CertificateIdentifier<'static>> {
    let chain = swarm_pem::certificates(&issued.chain_pem).ok()?;
    Some(
        CertificateIdentifier::try_from(&chain[0])
            .ok()?
            .into_owned(),
    )
}

/// Returns when to renew, given the CA's window; `None` if the usual time is in it. The same window
/// always gives the same time, and a sixth of the lifetime is always left for failed attempts.
fn time_in(window: &Range<Duration>, issued: &IssuedCertificate) -> Option<Duration> {
    if window.is_empty() || window.contains(&before_expiry(issued, 3)) {
        return None;
    }
    let mut hasher = DefaultHasher::new();
    issued.chain_pem.hash(&mut hasher);
    let offset = hasher.finish() % (window.end - window.start).as_secs().max(1);
    Some((window.start + Duration::from_secs(offset)).min(before_expiry(issued, 6)))
}

/// Whether a renewal `at` that time is due, or in the first tenth of the certificate's lifetime.
fn is_hasty(at: Duration, issued: &IssuedCertificate, now: Duration) -> bool {
    let start = since_epoch(&issued.not_before.unwrap_or_default());
    at <= now || at < start + expiry(issued).saturating_sub(start) / 10
}

/// Asks about the certificate of `host`, and stores a changed time.
pub(super) async fn ask(accounts: &Accounts, host: &str) -> Answer {
    let issued = accounts.records.get(host).issued.clone();
    let issued = issued.unwrap_or_default();
    let replies = Replies::new(accounts.records.0.clock.clone());
    let (interval, is_urgent) = match inquire(accounts, host, &issued, &replies).await {
        Ok(found) => found,
        Err(Error::Unsupported(_)) => (Some(RENEWAL_INFO_INTERVAL), false),
        Err(error) => {
            tracing::debug!(host, %error, "cannot get the renewal information of a certificate");
            (replies.last().retry_after, false)
        }
    };
    Answer {
        chain: issued.chain_pem,
        interval,
        is_urgent,
    }
}

async fn inquire(
    accounts: &Accounts,
    host: &str,
    issued: &IssuedCertificate,
    replies: &Replies,
) -> Result<(Option<Duration>, bool), Error> {
    let records = &accounts.records;
    let config = certificates::config(&records.state());
    let id = identifier(issued).ok_or(Error::Unsupported("no authority key identifier"))?;
    let known = records
        .state()
        .cluster()
        .and_then(|it| it.acme_account.clone());
    let known = known.filter(|it| it.directory == issued.directory);
    let known = known.ok_or(Error::Str("no account"))?;
    let account = accounts.open(&known, &config, replies).await?;
    let (info, _) = account.renewal_info(&id).await?;
    let [start, end] = [info.suggested_window.start, info.suggested_window.end]
        .map(|time| Duration::from_secs(time.unix_timestamp().try_into().unwrap_or(0)));
    let renew_at = time_in(&(start..end), issued);
    let link = info.explanation_url.filter(|_| renew_at.is_some());
    let store = |record: &mut Certificate| {
        if let Some(same) = record
            .issued
            .as_mut()
            .filter(|it| it.chain_pem == issued.chain_pem)
        {
            same.renew_at = renew_at.map(timestamp);
            same.explanation_url = one_line(&link.unwrap_or_default());
        }
    };
    if records.change(host, store).await.is_err() {
        return Ok((None, false));
    }
    let interval = replies.last().retry_after.unwrap_or(RENEWAL_INFO_INTERVAL);
    Ok((
        Some(interval),
        renew_at.is_some_and(|at| is_hasty(at, issued, records.now())),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = RETRY_MAX;

    #[test]
    fn the_window_moves_a_renewal_but_not_to_the_end() {
        let issued = IssuedCertificate {
            not_after: Some(timestamp(90 * DAY)),
            ..IssuedCertificate::default()
        };
        let time = |start: u32, end: u32| time_in(&(start * DAY..end * DAY), &issued);
        assert_eq!((time(59, 61), time(9, 3)), (None, None));
        assert!((3 * DAY..4 * DAY).contains(&time(3, 4).unwrap()));
        assert_eq!(time(100, 101), Some(75 * DAY));
    }

    #[test]
    fn a_ca_that_always_wants_a_renewal_is_asked_ever_more_rarely() {
        let (mut inquiries, mut now) = (Inquiries::default(), Duration::ZERO);
        for _ in 0..4 {
            let answer = Answer {
                interval: Some(Duration::ZERO),
                is_urgent: true,
                ..Answer::default()
            };
            inquiries.end("a".to_owned(), answer, now);
            now = inquiries.last["a"].next;
        }
        assert!(now > DAY);
    }

    #[test]
    fn the_renewal_of_a_new_certificate_counts_as_urgent() {
        let issued = IssuedCertificate {
            not_before: Some(timestamp(10 * DAY)),
            not_after: Some(timestamp(100 * DAY)),
            ..IssuedCertificate::default()
        };
        let hasty = |at: u32, now: u32| is_hasty(at * DAY, &issued, now * DAY);
        assert!(hasty(18, 10) && hasty(50, 50));
        assert!(!hasty(20, 10));
    }
}
