//! Adds up the nodes' counts of a route's requests, and decides whether it keeps failing. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::traffic::{LATENCY_CLASSES, PERIOD, PERIODS, VISITS_MAX};
use swarm_proto::v1::RouteTraffic;

/// Errors are sustained if there are this many,
const ERRORS_MIN: u64 = 5;
/// in this many periods,
const BAD_PERIODS_MIN: usize = 4;
/// and they are this percentage of the responses meanwhile.
const PERCENT_MIN: u64 = 10;
/// They have ended once there were enough good responses to expect this many errors among them.
const MISSED_ERRORS: u64 = 3;
/// From this percentage of errors, one good period ends them.
const PERCENT_TOTAL: u64 = 90;

/// The traffic of one route on all nodes.
pub(crate) struct Traffic {
    /// By age.
    periods: BTreeMap<u32, Period>,
    pub(crate) latencies: [u64; LATENCY_CLASSES],
}

#[derive(Default)]
struct Period {
    requests: u64,
    errors: u64,
    /// The responses below 500 that the route's tasks have sent.
    successes: u64,
    /// The errors and successes of some pairs of a client and a path.
    visits: BTreeMap<u64, (u64, u64)>,
}

/// Sustained errors.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Failing {
    pub(crate) errors: u64,
    pub(crate) responses: u64,
    /// The longest time that may have passed since the last of them.
    pub(crate) quiet_for: Duration,
}

impl Traffic {
    pub(crate) fn sum<'a>(reports: impl IntoIterator<Item = &'a RouteTraffic>) -> Self {
        let mut periods: BTreeMap<u32, Period> = BTreeMap::new();
        let mut latencies = [0; LATENCY_CLASSES];
        for report in reports {
            for (sum, count) in latencies.iter_mut().zip(&report.latencies) {
                *sum += u64::from(*count);
            }
            for one in report.periods.iter().take(PERIODS as usize) {
                let sum = periods.entry(one.age).or_default();
                let answered = one.requests.saturating_sub(one.denied);
                sum.requests += u64::from(one.requests);
                sum.errors += u64::from(one.errors);
                sum.successes += u64::from(answered.saturating_sub(one.errors));
                for visit in one.visits.iter().take(VISITS_MAX) {
                    let (errors, successes) = sum.visits.entry(visit.key).or_default();
                    *errors += u64::from(visit.errors);
                    *successes += u64::from(visit.successes);
                }
            }
        }
        Self { periods, latencies }
    }

    /// Returns the number of requests and of errors in the last minute.
    pub(crate) fn last_minute(&self) -> (u64, u64) {
        let recent = self.periods.range(..PERIODS);
        recent.fold((0, 0), |sum, (_, it)| {
            (sum.0 + it.requests, sum.1 + it.errors)
        })
    }

    /// Returns the visit with the most errors, if it never succeeds while other requests do.
    fn lone_visit(&self) -> Option<u64> {
        let mut visits: BTreeMap<u64, (u64, u64, u32)> = BTreeMap::new();
        for (age, period) in &self.periods {
            for (key, (errors, successes)) in &period.visits {
                let sum = visits.entry(*key).or_default();
                *sum = (sum.0 + errors, sum.1 + successes, *age);
            }
        }
        let (key, (_, successes, oldest)) = visits.into_iter().max_by_key(|(_, sum)| sum.0)?;
        // Successes may precede its first error in that period, and in the next one of another node.
        let mut since = self.periods.range(..oldest.saturating_sub(1));
        (successes == 0 && since.any(|(_, it)| it.successes > 0)).then_some(key)
    }

    /// Returns the errors, if they are sustained and have not ended.
    pub(crate) fn failing(&self) -> Option<Failing> {
        let lone = self.lone_visit();
        let counts = self.periods.iter().map(|(age, period)| {
            let ignored = lone.and_then(|key| period.visits.get(&key));
            let errors = period.errors.saturating_sub(ignored.map_or(0, |it| it.0));
            (*age, errors, errors + period.successes)
        });
        let counts: Vec<(u32, u64, u64)> = counts.collect();
        // Half the percentage, so that chance does not interrupt errors near the threshold.
        let is_bad =
            |(_, errors, all): &(u32, u64, u64)| *errors > 0 && errors * 200 >= all * PERCENT_MIN;
        let newest = counts.iter().position(is_bad)?;
        let run = &counts[newest..=counts.iter().rposition(is_bad)?];
        let errors: u64 = run.iter().map(|it| it.1).sum();
        let responses: u64 = run.iter().map(|it| it.2).sum();
        let percent = errors * 100 / responses;
        let good: u64 = counts[..newest].iter().map(|it| it.2).sum();
        let has_ended =
            good * percent >= MISSED_ERRORS * 100 || (good > 0 && percent >= PERCENT_TOTAL);
        let is_sustained = errors >= ERRORS_MIN
            && percent >= PERCENT_MIN
            && run.iter().copied().filter(is_bad).count() >= BAD_PERIODS_MIN;
        (is_sustained && !has_ended).then(|| Failing {
            errors,
            responses,
            quiet_for: PERIOD * counts[newest].0.saturating_add(1),
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use swarm_proto::v1::{FailedVisit, TrafficPeriod};

    use super::*;

    /// Builds a report from the successes and errors of each period, newest first.
    pub(crate) fn report(counts: &[(u32, u32)]) -> RouteTraffic {
        let periods = counts
            .iter()
            .zip(0..)
            .map(|((successes, errors), age)| TrafficPeriod {
                age,
                requests: successes + errors,
                errors: *errors,
                ..TrafficPeriod::default()
            });
        RouteTraffic {
            periods: periods.collect(),
            ..RouteTraffic::default()
        }
    }

    fn fails(counts: &[(u32, u32)]) -> bool {
        Traffic::sum([&report(counts)]).failing().is_some()
    }

    /// As [`fails`], if all errors are of one visit, which also has `successes` in their periods.
    fn one_visit_fails(counts: &[(u32, u32)], successes: u32) -> bool {
        let mut report = report(counts);
        for period in report.periods.iter_mut().filter(|it| it.errors > 0) {
            period.visits.push(FailedVisit {
                key: 7,
                errors: period.errors,
                successes,
            });
        }
        Traffic::sum([&report]).failing().is_some()
    }

    #[test]
    fn a_few_errors_or_a_burst_are_not_sustained() {
        assert!(!fails(&[]));
        assert!(!fails(&[(0, 1); 4]));
        assert!(!fails(&[(1000, 20); 12]));
        assert!(!fails(&[(0, 500), (10, 400), (500, 0), (500, 0), (500, 0)]));
        assert!(fails(&[(0, 1); 5]));
        assert!(fails(&[(20, 10); 4]));
    }

    #[test]
    fn errors_end_with_good_responses_but_not_with_silence() {
        let then = |newest: (u32, u32), earlier| fails(&[&[newest][..], &[earlier; 8]].concat());
        assert!(then((0, 0), (0, 5)));
        assert!(!then((1, 0), (0, 5)));
        assert!(then((2, 0), (10, 5)));
        assert!(!then((15, 0), (10, 5)));
    }

    #[test]
    fn one_failing_visit_counts_only_if_it_is_all_that_is_known() {
        assert!(!one_visit_fails(&[(1, 500); 12], 0));
        assert!(one_visit_fails(
            &[(0, 5), (0, 5), (0, 5), (3, 2), (5, 0)],
            0
        ));
        // One of two replicas fails.
        assert!(one_visit_fails(&[(5, 5); 12], 4));
    }

    #[test]
    fn the_nodes_add_up() {
        let node = report(&[(0, 1), (0, 0), (0, 1)]);
        let other = report(&[(0, 1), (0, 1), (0, 0), (2, 1)]);
        assert_eq!(Traffic::sum([&node]).failing(), None);
        let both = Traffic::sum([&node, &other]);
        assert_eq!(both.last_minute(), (7, 5));
        assert_eq!(both.failing().map(|it| it.responses), Some(7));
    }
}
