//! Selects the next manager to connect to, and the backoff. Pure, given a random number generator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_proto::backoff::Backoff;
use swarm_proto::v1::SessionInfo;

use crate::timing::{REGISTER_TIMEOUT, REGISTER_TIMEOUT_MAX, SESSION_RETRY, SESSION_RETRY_MAX};

/// The failure history of the known managers.
#[derive(Debug, Default)]
pub(crate) struct ManagerSelector {
    /// For each manager address: the number of consecutive failures, and the sequence number of the
    /// latest failure (0 if none).
    failures: BTreeMap<String, (u32, u64)>,
    /// Total number of failures, used to give each failure a sequence number.
    failed: u64,
    last: Option<String>,
    /// The manager to try next, set by [`Self::prefer`].
    preferred: Option<String>,
}

impl ManagerSelector {
    /// Sets the managers to choose from: those in the session information, plus `remotes`.
    pub(crate) fn learn(&mut self, remotes: &[String], info: Option<&SessionInfo>) {
        let told = info.into_iter().flat_map(|info| &info.managers);
        let known: BTreeSet<&str> = told
            .map(|manager| manager.addr.as_str())
            .chain(remotes.iter().map(String::as_str))
            .filter(|addr| !addr.is_empty())
            .collect();
        self.failures
            .retain(|addr, _| known.contains(addr.as_str()));
        for addr in known {
            self.failures.entry(addr.to_owned()).or_default();
        }
    }

    /// Picks a manager with the fewest failures, avoiding the last one tried if possible. On a tie,
    /// picks the one that failed longest ago: a manager that just failed may be hung, and trying a
    /// hung manager takes seconds.
    pub(crate) fn next(&mut self, rng: &mut impl rand::RngExt) -> Option<String> {
        let preferred = self.preferred.take();
        if let Some(addr) = preferred.filter(|addr| self.failures.contains_key(addr)) {
            self.last = Some(addr.clone());
            return Some(addr);
        }
        let only = self.failures.len() == 1;
        let others = self.failures.iter();
        let others = others.filter(|(addr, _)| only || self.last.as_ref() != Some(*addr));
        let others: Vec<_> = others.collect();
        let first = others.iter().map(|(_, record)| *record).min()?;
        // Several managers can tie only if they have not failed; pick one at random.
        let best = others.iter().filter(|(_, record)| *record == first);
        let best: Vec<&String> = best.map(|(addr, _)| *addr).collect();
        let chosen = best[rng.random_range(0..best.len())].clone();
        self.last = Some(chosen.clone());
        Some(chosen)
    }

    /// Makes this manager the next one to try, without a delay.
    pub(crate) fn prefer(&mut self, addr: String) {
        self.preferred = Some(addr);
    }

    /// Records the end of an attempt or session. A long-lived session resets all failure counts.
    pub(crate) fn failed(&mut self, addr: &str, held_long: bool) {
        if held_long {
            self.failures
                .values_mut()
                .for_each(|record| *record = (0, 0));
        }
        self.failed += 1;
        if let Some((count, last)) = self.failures.get_mut(addr) {
            *count = count.saturating_add(1);
            *last = self.failed;
        }
    }

    /// Returns the registration timeout, which doubles each time all managers have failed.
    pub(crate) fn register_timeout(&self) -> Duration {
        let rounds = self.failures.values().map(|(count, _)| *count).min();
        let attempt = rounds.unwrap_or(0).saturating_add(1);
        Backoff::new(REGISTER_TIMEOUT, REGISTER_TIMEOUT_MAX).delay_after(attempt)
    }

    /// Returns the delay before the next attempt: zero while some manager has not failed, then
    /// exponential backoff with jitter.
    pub(crate) fn wait(&self, rng: &mut impl rand::RngExt) -> Duration {
        let fewest = self.failures.values().map(|(count, _)| *count).min();
        match fewest {
            _ if self.preferred.is_some() => Duration::ZERO,
            Some(0) => Duration::ZERO,
            // No manager is known: check again later.
            None => SESSION_RETRY_MAX,
            Some(rounds) => {
                let full = Backoff::new(SESSION_RETRY, SESSION_RETRY_MAX).delay_after(rounds);
                full.mul_f64(rng.random_range(0.5..1.0))
            }
        }
    }
}

/// Whether `addr`, which held a session, is not the address that the cluster's only manager
/// advertises. The advertised one then leads to no other manager, and may be unreachable from here.
pub(crate) fn is_alias_of_only_manager(addr: &str, info: &SessionInfo) -> bool {
    matches!(&info.managers[..], [only] if only.addr != addr)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn selector(addrs: &[&str]) -> ManagerSelector {
        let remotes: Vec<String> = addrs.iter().map(|&addr| addr.to_owned()).collect();
        let mut selector = ManagerSelector::default();
        selector.learn(&remotes, None);
        selector
    }

    #[test]
    fn another_manager_is_tried_at_once_and_waits_begin_when_all_have_failed() {
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        let mut selector = selector(&["a:1", "b:1", "c:1"]);
        let mut tried = BTreeSet::new();
        for round in 0..3 {
            let addr = selector.next(&mut rng).unwrap();
            assert!(tried.insert(addr.clone()), "{addr} was tried twice");
            selector.failed(&addr, false);
            assert_eq!(selector.wait(&mut rng).is_zero(), round < 2);
        }
    }

    #[test]
    fn when_all_have_failed_each_is_given_more_time() {
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        let mut selector = selector(&["a:1", "b:1"]);
        let mut waited = Vec::new();
        for _ in 0..10 {
            waited.push(selector.register_timeout().as_secs());
            let addr = selector.next(&mut rng).unwrap();
            selector.failed(&addr, false);
        }
        assert_eq!(waited, [5, 5, 10, 10, 20, 20, 40, 40, 40, 40]);
        assert!(REGISTER_TIMEOUT_MAX < swarm_identity::SESSION_CONNECT_MAX);
        selector.failed("a:1", true);
        assert_eq!(selector.register_timeout(), REGISTER_TIMEOUT);
    }

    #[test]
    fn the_manager_that_was_just_lost_is_tried_after_all_others() {
        for seed in 0..20 {
            let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
            let mut selector = selector(&["a:1", "b:1", "c:1", "d:1"]);
            // Each had a short-lived session; the last one ended because its manager hangs.
            for addr in ["b:1", "d:1", "a:1", "c:1"] {
                selector.failed(addr, false);
            }
            for addr in ["b:1", "d:1", "a:1", "c:1"] {
                assert_eq!(selector.next(&mut rng).as_deref(), Some(addr));
                selector.failed(addr, false);
            }
        }
    }

    #[test]
    fn waits_grow_to_their_bound_with_jitter() {
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        let mut selector = selector(&["a:1"]);
        let mut longest = Duration::ZERO;
        for _ in 0..40 {
            let addr = selector.next(&mut rng).unwrap();
            selector.failed(&addr, false);
            let wait = selector.wait(&mut rng);
            assert!(wait >= SESSION_RETRY / 2 && wait <= SESSION_RETRY_MAX);
            longest = longest.max(wait);
        }
        assert!(longest > SESSION_RETRY_MAX / 2);
    }

    #[test]
    fn the_preferred_manager_is_tried_next_without_delay() {
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        let mut selector = selector(&["a:1", "b:1", "c:1"]);
        for addr in ["a:1", "b:1", "c:1"] {
            selector.failed(addr, false);
            selector.failed(addr, false);
        }
        assert!(!selector.wait(&mut rng).is_zero());
        selector.prefer("c:1".to_owned());
        assert!(selector.wait(&mut rng).is_zero());
        assert_eq!(selector.next(&mut rng).as_deref(), Some("c:1"));
        assert!(!selector.wait(&mut rng).is_zero());
        // An address that is no longer a manager is not preferred.
        selector.prefer("d:1".to_owned());
        assert_ne!(selector.next(&mut rng).as_deref(), Some("d:1"));
    }

    #[test]
    fn the_given_address_stays_a_candidate_beside_the_advertised_one() {
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        let mut info = SessionInfo::default();
        info.managers.push(swarm_proto::v1::ManagerPeer {
            addr: "public:1".to_owned(),
            ..Default::default()
        });
        let mut selector = ManagerSelector::default();
        selector.learn(&["private:1".to_owned()], Some(&info));
        selector.failed("public:1", false);
        assert_eq!(selector.next(&mut rng).as_deref(), Some("private:1"));
        assert!(is_alias_of_only_manager("private:1", &info));
        assert!(!is_alias_of_only_manager("public:1", &info));
    }

    #[test]
    fn managers_that_are_gone_are_not_tried_again() {
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        let mut selector = selector(&["a:1", "b:1"]);
        selector.learn(&["b:1".to_owned()], None);
        assert_eq!(selector.next(&mut rng).as_deref(), Some("b:1"));
    }
}
