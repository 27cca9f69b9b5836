//! Recognises the queries with which a resolver library continues a lookup of a cluster's name.
//!
//! When glibc, Go or c-ares gets no record for "db", it asks for "db.DOMAIN" with each of its search
//! domains in turn. Forwarding those queries would let a wildcard or an outage decide the lookup.
//! But "db.DOMAIN" is also an external name, which a program may ask for directly, and only the
//! preceding query tells the two apart. This module uses no socket and no clock.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::RecordType;

/// The time within which a resolver library that got no record asks for its next search domain.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of lookups that are tracked per sandbox. The oldest is dropped first.
const SEARCHES_MAX: usize = 256;

/// The lookups in one sandbox that may continue in the search domains.
#[derive(Debug, Default)]
pub(super) struct Searches {
    /// Ordered by the time of their last query.
    open: VecDeque<Search>,
    /// The client and question of the last response, if that had records.
    served: Option<(SocketAddr, Query)>,
}

#[derive(Debug)]
struct Search {
    name: String,
    kind: RecordType,
    /// The response code for the name itself.
    code: ResponseCode,
    /// The index of the search domain that comes next.
    next: usize,
    at: Instant,
}

impl Searches {
    /// Records a response that `client` gets from the cluster's own records.
    pub(super) fn note(&mut self, client: SocketAddr, response: &Message, now: Instant) {
        let [question] = response.queries.as_slice() else {
            return;
        };
        if !response.answers.is_empty() {
            self.served = Some((client, question.clone()));
            return;
        }
        // `getaddrinfo` asks for A and AAAA on one socket, and stops if either has records.
        let is_served = self.served.take().is_some_and(|(other, served)| {
            other == client
                && served.name() == question.name()
                && served.query_type() != question.query_type()
        });
        if is_served {
            return;
        }
        if self.open.len() >= SEARCHES_MAX {
            self.open.pop_front();
        }
        self.open.push_back(Search {
            name: name_of(question),
            kind: question.query_type(),
            code: response.metadata.response_code,
            next: 0,
            at: now,
        });
    }

    /// If `query` is the next step of a lookup through the search `domains`, returns the response
    /// code that the lookup's first query got.
    pub(super) fn continued_by(
        &mut self,
        query: &Message,
        domains: &[String],
        now: Instant,
    ) -> Option<ResponseCode> {
        self.open
            .retain(|search| now.duration_since(search.at) < STEP_TIMEOUT);
        let question = query.queries.first()?;
        let name = name_of(question);
        let index = self.open.iter().position(|search| {
            let rest = name.strip_prefix(&search.name);
            let domain = rest.and_then(|rest| rest.strip_prefix('.'));
            let steps = domain.zip(domains.get(search.next));
            search.kind == question.query_type()
                && steps.is_some_and(|(asked, next)| {
                    asked.eq_ignore_ascii_case(next.trim_end_matches('.'))
                })
        })?;
        let mut search = self.open.remove(index)?;
        let code = search.code;
        (search.next, search.at) = (search.next + 1, now);
        if search.next < domains.len() {
            self.open.push_back(search);
        }
        Some(code)
    }
}

/// Returns a question's name in lowercase and without the trailing dot.
fn name_of(question: &Query) -> String {
    let name = question.name().to_lowercase().to_ascii();
    name.trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use hickory_proto::rr::RecordType::{A, AAAA};
    use hickory_proto::rr::{Name, Record};

    use super::super::answer::respond;
    use super::*;

    fn query(name: &str, kind: RecordType) -> Message {
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        query
    }

    fn client(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    fn domains() -> [String; 2] {
        ["a.example".into(), "B.example.".into()]
    }

    #[test]
    fn only_the_next_step_of_a_lookup_is_recognised() {
        let (mut searches, now) = (Searches::default(), Instant::now());
        let denied = respond(&query("DB.", A), ResponseCode::NXDomain);
        searches.note(client(1), &denied, now);
        for (name, kind, expected) in [
            ("other.a.example.", A, None),
            ("db.a.example.", AAAA, None),
            ("db.b.example.", A, None),
            ("db.a.example.", A, Some(ResponseCode::NXDomain)),
            ("db.a.example.", A, None),
            ("db.b.example.", A, Some(ResponseCode::NXDomain)),
            ("db.b.example.", A, None),
        ] {
            let found = searches.continued_by(&query(name, kind), &domains(), now);
            assert_eq!(found, expected, "{kind} {name}");
        }
        searches.note(client(1), &denied, now);
        let late = now + STEP_TIMEOUT;
        let found = searches.continued_by(&query("db.a.example.", A), &domains(), late);
        assert_eq!(found, None);
    }

    #[test]
    fn a_lookup_that_has_an_address_of_the_other_family_does_not_continue() {
        let mut served = respond(&query("db.", A), ResponseCode::NoError);
        let addr = IpAddr::from([10, 0, 0, 2]);
        served.add_answer(Record::from_rdata(Name::root(), 1, addr.into()));
        let empty = respond(&query("db.", AAAA), ResponseCode::NoError);
        for (port, expected) in [(1, None), (2, Some(ResponseCode::NoError))] {
            let (mut searches, now) = (Searches::default(), Instant::now());
            searches.note(client(1), &served, now);
            searches.note(client(port), &empty, now);
            let found = searches.continued_by(&query("db.a.example.", AAAA), &domains(), now);
            assert_eq!(found, expected);
        }
    }
}
