//! Counts a route's recent requests, from which the managers judge its health.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_proto::traffic::{AGE_MAX, LATENCY_CLASSES, PERIOD, PERIODS, VISITS_MAX, latency_class};
use swarm_proto::v1::{FailedVisit, RouteTraffic, TrafficPeriod};
use tokio::time::Instant;

/// The status of a request whose client has left before the response.
pub const CLIENT_CLOSED: u16 = 499;
/// Such a request is an error if it has waited this long, and no other has succeeded meanwhile.
const PATIENCE: Duration = Duration::from_secs(4);
/// Another visit must also have been abandoned this recently, because one may be a long poll.
const WITNESS_AGE: Duration = Duration::from_secs(60);
const UNANSWERED: &str = "the tasks did not respond before the clients gave up";

/// One request that has ended.
pub struct Answered<'a> {
    pub at: Instant,
    pub took: Duration,
    pub client: IpAddr,
    pub path: &'a str,
    pub query: Option<&'a str>,
    pub status: u16,
    /// Why the proxy has answered it itself.
    pub error: Option<&'static str>,
}

pub struct Traffic {
    began: Instant,
    recent: Mutex<Recent>,
}

#[derive(Default)]
struct Recent {
    /// The last periods that had requests, newest first.
    periods: VecDeque<Period>,
    error: Option<&'static str>,
    last_success: Option<Instant>,
    /// The visit that was abandoned last, and when.
    abandoned: Option<(u64, Instant)>,
    /// When a visit other than that was abandoned last.
    other_abandoned: Option<Instant>,
}

impl Recent {
    /// Notes an abandoned request. Returns whether another visit was recently abandoned too.
    fn note_abandoned(&mut self, request: &Answered<'_>) -> bool {
        // A long poll that has received nothing repeats its query.
        let key = digest((visit_key(request), request.query));
        if let Some((last, at)) = self.abandoned.replace((key, request.at))
            && last != key
        {
            self.other_abandoned = Some(at);
        }
        self.other_abandoned
            .is_some_and(|at| request.at - at < WITNESS_AGE)
    }
}

struct Period {
    number: u64,
    counts: TrafficPeriod,
    latencies: [u32; LATENCY_CLASSES],
}

impl Default for Traffic {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            recent: Mutex::default(),
        }
    }
}

impl Traffic {
    fn number(&self, at: Instant) -> u64 {
        (at - self.began).as_secs() / PERIOD.as_secs()
    }

    pub fn count(&self, request: &Answered<'_>) {
        let number = self.number(request.at);
        let recent = &mut *self.recent.lock();
        let is_abandoned = request.status == CLIENT_CLOSED;
        let has_company = |at: Instant| request.at - at < request.took;
        if is_abandoned && (request.took < PATIENCE || recent.last_success.is_some_and(has_company))
        {
            return;
        }
        if is_abandoned && !recent.note_abandoned(request) {
            return;
        }
        if recent.periods.front().is_none_or(|it| it.number < number) {
            recent.periods.truncate(PERIODS as usize - 1);
            recent.periods.push_front(Period {
                number,
                counts: TrafficPeriod::default(),
                latencies: [0; LATENCY_CLASSES],
            });
        }
        let period = &mut recent.periods[0];
        period.latencies[latency_class(request.took.as_micros() as u64)] += 1;
        let (counts, has_failed) = (&mut period.counts, request.status >= 500 || is_abandoned);
        counts.requests += 1;
        if has_failed {
            counts.errors += 1;
            recent.error = request.error.or(is_abandoned.then_some(UNANSWERED));
        } else if request.error.is_some() {
            counts.denied += 1;
            return;
        } else {
            recent.last_success = Some(request.at);
        }
        if counts.errors > 0 {
            count_visit(&mut counts.visits, request, has_failed);
        }
    }

    /// Forgets all requests, because the cause of their errors is known to have ended.
    pub fn clear(&self) {
        *self.recent.lock() = Recent::default();
    }

    /// Returns the periods, the latencies and the last error.
    pub fn report(&self, now: Instant) -> RouteTraffic {
        let (current, recent) = (self.number(now), self.recent.lock());
        let mut report = RouteTraffic {
            error: recent.error.unwrap_or_default().to_owned(),
            ..RouteTraffic::default()
        };
        for period in &recent.periods {
            let age = u32::try_from(current.saturating_sub(period.number)).unwrap_or(AGE_MAX);
            if age < AGE_MAX {
                let counts = period.counts.clone();
                report.periods.push(TrafficPeriod { age, ..counts });
            }
            if age < PERIODS {
                report.latencies.resize(LATENCY_CLASSES, 0);
                for (sum, count) in report.latencies.iter_mut().zip(period.latencies) {
                    *sum = sum.saturating_add(count);
                }
            }
        }
        report
    }
}

fn visit_key(request: &Answered<'_>) -> u64 {
    digest((request.client, request.path))
}

fn digest(value: impl Hash) -> u64 {
    // This hasher has no random key, so that all nodes get the same value.
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn count_visit(visits: &mut Vec<FailedVisit>, request: &Answered<'_>, has_failed: bool) {
    let key = visit_key(request);
    match visits.iter().position(|visit| visit.key == key) {
        Some(at) if has_failed => visits[at].errors += 1,
        Some(at) => visits[at].successes += 1,
        None if has_failed && visits.len() < VISITS_MAX => visits.push(FailedVisit {
            key,
            errors: 1,
            successes: 0,
        }),
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(at: Instant, path: &str, status: u16) -> Answered<'_> {
        Answered {
            at,
            took: Duration::from_millis(2),
            client: IpAddr::from([192, 0, 2, 1]),
            path,
            query: None,
            status,
            error: (status == 401).then_some("no login"),
        }
    }

    #[test]
    fn errors_are_counted_by_visit_and_refusals_apart() {
        let traffic = Traffic::default();
        for (path, status) in [
            ("/a", 500),
            ("/a", 503),
            ("/b", 200),
            ("/a", 200),
            ("/a", 401),
        ] {
            traffic.count(&request(traffic.began, path, status));
        }
        let period = traffic.report(traffic.began + PERIOD).periods.remove(0);
        let counts = [period.age, period.requests, period.errors, period.denied];
        assert_eq!(counts, [1, 5, 2, 1]);
        let visits = period.visits.iter().map(|it| (it.errors, it.successes));
        assert_eq!(visits.collect::<Vec<_>>(), [(2, 1)]);
    }

    #[test]
    fn a_client_that_gives_up_is_an_error_only_while_nothing_succeeds() {
        let traffic = Traffic::default();
        let errors = |ended: Duration, took| {
            let at = traffic.began + ended;
            traffic.count(&Answered {
                took,
                ..request(at, "/", CLIENT_CLOSED)
            });
            traffic
                .report(at)
                .periods
                .iter()
                .map(|it| it.errors)
                .sum::<u32>()
        };
        traffic.count(&request(traffic.began + PATIENCE, "/", 200));
        assert_eq!(errors(PATIENCE * 2, PATIENCE * 2), 0);
        assert_eq!(errors(PATIENCE * 3, PATIENCE / 2), 0);
        traffic.count(&Answered {
            took: PATIENCE,
            ..request(traffic.began + PATIENCE * 3, "/other", CLIENT_CLOSED)
        });
        assert_eq!(errors(PATIENCE * 3, PATIENCE), 1);
    }

    #[test]
    fn the_abandoned_long_polls_of_one_visit_are_no_errors() {
        let traffic = Traffic::default();
        let is_counted = |path: &str, seconds: u64| {
            let at = traffic.began + Duration::from_secs(seconds);
            traffic.count(&Answered {
                took: PATIENCE,
                ..request(at, path, CLIENT_CLOSED)
            });
            !traffic.report(at).periods.is_empty()
        };
        assert!((1..10).all(|number| !is_counted("/poll", number * 5)));
        assert!(!is_counted("/", 200));
        assert!(is_counted("/poll", 205));
    }

    #[test]
    fn one_clients_abandoned_requests_with_different_queries_are_errors() {
        let traffic = Traffic::default();
        for query in ["p=1", "p=2", "p=3"].map(Some) {
            traffic.count(&Answered {
                took: PATIENCE,
                query,
                ..request(traffic.began, "/", CLIENT_CLOSED)
            });
        }
        assert_eq!(traffic.report(traffic.began).periods[0].errors, 2);
    }

    #[test]
    fn the_counts_are_bounded_and_expire() {
        let traffic = Traffic::default();
        let at = |period: u32| traffic.began + PERIOD * period;
        for number in 0..1000 {
            traffic.count(&request(at(number / 10), &format!("/{number}"), 500));
        }
        let report = traffic.report(at(99));
        assert_eq!(report.periods.len(), PERIODS as usize);
        assert_eq!(report.periods[0].visits.len(), VISITS_MAX);
        assert_eq!(report.latencies.iter().sum::<u32>(), PERIODS * 10);
        let idle = traffic.report(at(99 + PERIODS));
        assert!(idle.latencies.is_empty() && !idle.periods.is_empty());
        assert!(traffic.report(at(99 + AGE_MAX)).periods.is_empty());
    }
}
