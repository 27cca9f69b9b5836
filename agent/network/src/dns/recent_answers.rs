//! Tracks recently returned addresses, to know how long clients may still have them cached.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use hickory_proto::op::Message;
use hickory_proto::rr::RData;

use super::wire::NetworkRecords;
use crate::timing::DNS_CACHE_TIME;

/// The time at which each address last appeared in a response.
#[derive(Debug, Default)]
pub(super) struct RecentAnswers(HashMap<IpAddr, Instant>);

impl RecentAnswers {
    /// Records the addresses in a response.
    pub(super) fn note(&mut self, answer: &Message, now: Instant) {
        let addrs = answer
            .answers
            .iter()
            .filter_map(|record| match &record.data {
                RData::A(addr) => Some(IpAddr::from(addr.0)),
                RData::AAAA(addr) => Some(IpAddr::from(addr.0)),
                _ => None,
            });
        self.0.extend(addrs.map(|addr| (addr, now)));
    }

    /// Returns how much longer a client may use the address of a task that is ready in `old` but
    /// not in `new`.
    pub(super) fn cache_lifetime(
        &mut self,
        old: &NetworkRecords,
        new: &NetworkRecords,
        now: Instant,
    ) -> Duration {
        let left = |at: &Instant| (*at + DNS_CACHE_TIME).saturating_duration_since(now);
        self.0.retain(|_, at| !left(at).is_zero());
        let ready = |names: &NetworkRecords| -> HashSet<IpAddr> {
            let tasks = names.tasks.iter().filter(|task| task.ready);
            tasks.map(|task| task.addr).collect()
        };
        let (before, after) = (ready(old), ready(new));
        let withdrawn = before.difference(&after);
        let waits = withdrawn.filter_map(|addr| self.0.get(addr)).map(left);
        waits.max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{MessageType, OpCode};
    use hickory_proto::rr::{Name, Record};

    use super::super::wire::TaskRecord;
    use super::*;

    fn addr(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    fn names(ready: &[u8]) -> NetworkRecords {
        let task = |last: &u8| TaskRecord {
            id: last.to_string(),
            service: "web".into(),
            slot: last.to_string(),
            addr: addr(*last),
            aliases: Vec::new(),
            hostnames: Vec::new(),
            ready: true,
        };
        NetworkRecords {
            tasks: ready.iter().map(task).collect(),
            ..NetworkRecords::default()
        }
    }

    #[test]
    fn only_a_recently_returned_and_withdrawn_address_causes_a_wait() {
        let start = Instant::now();
        let after = |millis| start + Duration::from_millis(millis);
        let mut recent = RecentAnswers::default();
        let mut answer = Message::new(1, MessageType::Response, OpCode::Query);
        answer.add_answer(Record::from_rdata(Name::root(), 1, addr(2).into()));
        recent.note(&answer, start);
        let (both, first) = (names(&[1, 2]), names(&[1]));
        assert_eq!(
            recent.cache_lifetime(&both, &names(&[2]), after(0)),
            Duration::ZERO
        );
        let left = recent.cache_lifetime(&both, &first, after(200));
        assert_eq!(left, DNS_CACHE_TIME - Duration::from_millis(200));
        assert_eq!(
            recent.cache_lifetime(&both, &first, after(1200)),
            Duration::ZERO
        );
        assert!(recent.0.is_empty(), "old ones are dropped");
    }
}
