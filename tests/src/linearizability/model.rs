//! Sequential model of one object, and minimization of histories that violate it.
//!
//! An object is either absent or holds a value that identifies its last write. Versions must not
//! decrease along the linearization. A version conflict proves only that the object exists, because
//! the cluster also changes objects and so raises their version.

use std::collections::HashMap;

use super::checker::{Call, Model, Verdict, check};
use super::history::{ObjectHistory, Observed, Record, Request, Response};

/// Maximum search steps per object.
const BUDGET: u64 = 20_000_000;
/// Maximum search steps per minimization attempt.
const SMALL_BUDGET: u64 = 500_000;

/// Model state: the object, and the highest version observed under its name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Object {
    /// Value and ID, if the object exists. The ID is `None` if it was never observed.
    there: Option<(u64, Option<u32>)>,
    version: u64,
}

/// An operation with everything that is known of it.
#[derive(Clone, Debug)]
enum Step {
    Create {
        value: u64,
        id: Option<u32>,
    },
    Update {
        from: u64,
        value: u64,
        id: u32,
    },
    Remove {
        id: Option<u32>,
    },
    Saw(Option<(u64, u32, u64)>),
    Exists,
    /// There is no such object; for an update, none with this ID.
    Gone(Option<u32>),
    Stale(u32),
}

struct ObjectModel {
    start: Object,
}

impl Model for ObjectModel {
    type State = Object;
    type Op = Step;
    // Remove and create.
    const CHAIN: usize = 2;

    fn start(&self) -> Object {
        self.start.clone()
    }

    fn step(&self, state: &Object, op: &Step) -> Option<Object> {
        let with = |there| Object {
            there,
            version: state.version,
        };
        // Two IDs that may be the same one.
        let same = |a: Option<u32>, b: Option<u32>| a.is_none() || b.is_none() || a == b;
        match (*op).clone() {
            Step::Create { value, id } => state.there.is_none().then(|| with(Some((value, id)))),
            Step::Update { from, value, id } => match state.there {
                Some((now, known)) if now == from && same(known, Some(id)) => {
                    Some(with(Some((value, Some(id)))))
                }
                _ => None,
            },
            Step::Remove { id } => match state.there {
                Some((_, known)) if same(known, id) => Some(with(None)),
                _ => None,
            },
            Step::Saw(None) => state.there.is_none().then(|| state.clone()),
            Step::Saw(Some((value, id, version))) => match state.there {
                Some((now, known))
                    if now == value && same(known, Some(id)) && version >= state.version =>
                {
                    Some(Object {
                        there: state.there,
                        version,
                    })
                }
                _ => None,
            },
            Step::Exists => state.there.is_some().then(|| state.clone()),
            Step::Gone(id) => {
                let other = |known: Option<u32>| id.is_some() && known != id;
                match state.there {
                    None => Some(state.clone()),
                    Some((_, known)) if other(known) => Some(state.clone()),
                    Some(_) => None,
                }
            }
            Step::Stale(id) => match state.there {
                Some((_, known)) if same(known, Some(id)) => Some(state.clone()),
                _ => None,
            },
        }
    }
}

/// Converts records into checker input, or describes an obvious contradiction.
fn steps(history: &ObjectHistory) -> Result<(ObjectModel, Vec<Call<Step>>), String> {
    let mut numbers: HashMap<String, u32> = HashMap::new();
    let mut number = |id: &str| -> u32 {
        let next = u32::try_from(numbers.len()).unwrap_or(u32::MAX);
        match numbers.get(id) {
            Some(&known) => known,
            None => {
                numbers.insert(id.to_owned(), next);
                next
            }
        }
    };
    // For each value, the tick of its first observation and the object's ID.
    let mut first_seen: HashMap<u64, (u64, u32)> = HashMap::new();
    for record in &history.records {
        if let Response::Saw(Some(seen)) = &record.response {
            let id = number(&seen.id);
            let first = first_seen.entry(seen.value).or_insert((record.ret, id));
            if first.1 != id {
                return Err(format!("value {} was seen under two IDs", seen.value));
            }
            first.0 = first.0.min(record.ret);
        }
    }
    let start = history
        .start
        .as_ref()
        .map(|seen| (seen.value, Some(number(&seen.id))));
    let mut calls = Vec::with_capacity(history.records.len());
    for record in &history.records {
        let mut ret = Some(record.ret);
        // A write of unknown outcome took effect before its value was first observed.
        let written = match &record.operation {
            Request::Create(value) | Request::Update(_, value) => first_seen.get(value).copied(),
            Request::Remove | Request::Get => None,
        };
        if record.response == Response::Unknown {
            ret = written.map(|(seen, _)| seen);
            if ret.is_some_and(|ret| ret <= record.call) {
                return Err("a value was seen before it was written".into());
            }
        }
        let op = match (&record.operation, &record.response) {
            (Request::Get, Response::Saw(None)) => Step::Saw(None),
            (Request::Get, Response::Saw(Some(seen))) => {
                Step::Saw(Some((seen.value, number(&seen.id), seen.version)))
            }
            (Request::Create(value), Response::Done(id)) => Step::Create {
                value: *value,
                id: Some(number(id)),
            },
            (Request::Create(value), Response::Unknown) => Step::Create {
                value: *value,
                id: written.map(|(_, id)| id),
            },
            (Request::Create(_), Response::Exists) => Step::Exists,
            (Request::Update(seen, value), Response::Done(_) | Response::Unknown) => Step::Update {
                from: seen.value,
                value: *value,
                id: number(&seen.id),
            },
            (Request::Update(seen, _), Response::Stale) => Step::Stale(number(&seen.id)),
            (Request::Update(seen, _), Response::Gone) => Step::Gone(Some(number(&seen.id))),
            (Request::Remove, Response::Done(id)) => Step::Remove {
                id: Some(number(id)),
            },
            (Request::Remove, Response::Unknown) => Step::Remove { id: None },
            (Request::Remove, Response::Gone) => Step::Gone(None),
            // A read without a response adds no constraint.
            (Request::Get, Response::Unknown) => continue,
            (operation, response) => {
                return Err(format!("{operation:?} was answered {response:?}"));
            }
        };
        calls.push(Call {
            call: record.call,
            ret,
            op,
        });
    }
    let start = Object {
        there: start,
        version: history.start.as_ref().map_or(0, |seen| seen.version),
    };
    Ok((ObjectModel { start }, calls))
}

fn judge(history: &ObjectHistory, budget: u64) -> Verdict {
    match steps(history) {
        Ok((model, calls)) => check(&model, &calls, budget),
        Err(_) => Verdict::Violation,
    }
}

/// Checks the history of one object.
#[must_use]
pub fn verdict(history: &ObjectHistory) -> Verdict {
    judge(history, BUDGET)
}

/// Minimizes a non-linearizable history for display: takes the shortest failing prefix and drops
/// irrelevant records. Each step only removes constraints, so the result still proves the
/// violation.
#[must_use]
pub fn minimize(history: &ObjectHistory) -> Vec<Record> {
    let wrong = |records: &[Record]| {
        let part = ObjectHistory {
            start: history.start.clone(),
            records: records.to_vec(),
        };
        judge(&part, SMALL_BUDGET) == Verdict::Violation
    };
    let until = |tick: u64| -> Vec<Record> {
        let called = history.records.iter().filter(|record| record.call <= tick);
        called
            .map(|record| {
                if record.ret > tick {
                    Record {
                        response: Response::Unknown,
                        ..record.clone()
                    }
                } else {
                    record.clone()
                }
            })
            .collect()
    };
    let mut ends: Vec<u64> = history.records.iter().map(|record| record.ret).collect();
    ends.sort_unstable();
    let shortest = ends.partition_point(|&end| !wrong(&until(end)));
    let mut records = match ends.get(shortest) {
        Some(&end) => until(end),
        None => history.records.clone(),
    };
    records.sort_by_key(|record| record.call);
    let mut at = records.len();
    while at > 0 {
        at -= 1;
        let effect_free = matches!(
            records[at].response,
            Response::Saw(_) | Response::Exists | Response::Gone | Response::Stale
        ) || records[at].operation == Request::Get;
        let mut without = records.clone();
        if effect_free {
            without.remove(at);
        } else {
            // A write may not be left out, but it may be allowed to happen at any time or never.
            without[at].response = Response::Unknown;
            without[at].call = 0;
        }
        if without != records && wrong(&without) {
            records = without;
        }
    }
    // Unconstrained writes matter only if their value was observed.
    let seen: Vec<u64> = records
        .iter()
        .filter_map(saw)
        .map(|seen| seen.value)
        .collect();
    let from: Vec<u64> = records
        .iter()
        .filter_map(|record| match (&record.operation, record.call) {
            (Request::Update(seen, _), 1..) => Some(seen.value),
            _ => None,
        })
        .collect();
    records.retain(|record| match record.operation {
        Request::Create(value) | Request::Update(_, value) => {
            record.call > 0 || seen.contains(&value) || from.contains(&value)
        }
        Request::Remove => record.call > 0,
        Request::Get => true,
    });
    records
}

fn saw(record: &Record) -> Option<&Observed> {
    match &record.response {
        Response::Saw(seen) => seen.as_ref(),
        _ => None,
    }
}

/// Returns a copy of the history with one read made stale, if a suitable read exists. This is a
/// negative control: the checker must reject it.
#[must_use]
pub fn with_a_stale_read(history: &ObjectHistory) -> Option<ObjectHistory> {
    let mut reads: Vec<usize> = (0..history.records.len())
        .filter(|&at| saw(&history.records[at]).is_some())
        .collect();
    reads.sort_by_key(|&at| history.records[at].call);
    for (position, &late) in reads.iter().enumerate() {
        let newer = saw(&history.records[late])?;
        // The same state was observed before this read was called…
        let known = reads[..position].iter().any(|&at| {
            let record = &history.records[at];
            saw(record) == Some(newer) && record.ret < history.records[late].call
        });
        // …and an earlier read observed an older version.
        let old = reads[..position]
            .iter()
            .find_map(|&at| saw(&history.records[at]).filter(|seen| seen.version < newer.version));
        if let (true, Some(old)) = (known, old) {
            let mut changed = history.clone();
            changed.records[late].response = Response::Saw(Some(old.clone()));
            return Some(changed);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::history::ClientId;
    use super::*;

    fn seen(value: u64, version: u64) -> Observed {
        Observed {
            value,
            id: "a".into(),
            version,
        }
    }

    fn record(call: u64, ret: u64, operation: Request, response: Response) -> Record {
        Record {
            call,
            ret,
            operation,
            response,
            client_id: ClientId { client: 1, host: 1 },
            at: Duration::ZERO,
        }
    }

    fn of(records: Vec<Record>) -> ObjectHistory {
        ObjectHistory {
            start: None,
            records,
        }
    }

    fn done() -> Response {
        Response::Done("a".into())
    }

    fn get(call: u64, ret: u64, what: Option<Observed>) -> Record {
        record(call, ret, Request::Get, Response::Saw(what))
    }

    /// An object is created, updated, read, removed and recreated.
    fn life() -> Vec<Record> {
        vec![
            get(1, 2, None),
            record(3, 6, Request::Create(1), done()),
            record(4, 7, Request::Create(2), Response::Exists),
            get(5, 8, Some(seen(1, 10))),
            record(9, 12, Request::Update(seen(1, 10), 3), done()),
            record(10, 13, Request::Update(seen(1, 10), 4), Response::Stale),
            get(14, 15, Some(seen(3, 11))),
            record(16, 17, Request::Remove, done()),
            record(18, 19, Request::Update(seen(3, 11), 5), Response::Gone),
            get(20, 21, None),
            record(22, 23, Request::Create(6), Response::Done("b".into())),
            record(24, 25, Request::Update(seen(3, 11), 7), Response::Gone),
        ]
    }

    #[test]
    fn a_valid_lifecycle_passes_and_each_altered_response_fails() {
        assert_eq!(verdict(&of(life())), Verdict::Linearizable);
        let lie = |at: usize, response: Response| {
            let mut records = life();
            records[at].response = response;
            assert_eq!(verdict(&of(records)), Verdict::Violation, "record {at}");
        };
        lie(0, Response::Saw(Some(seen(1, 10))));
        lie(2, done());
        // A lost update: two updates of the same version both succeed.
        lie(5, done());
        lie(6, Response::Saw(Some(seen(1, 10))));
        // The version goes back.
        lie(6, Response::Saw(Some(seen(3, 9))));
        lie(7, Response::Gone);
        lie(8, done());
        lie(9, Response::Saw(Some(seen(3, 11))));
        lie(11, Response::Stale);
    }

    #[test]
    fn a_write_of_unknown_outcome_that_was_seen_has_happened() {
        let mut records = life();
        records[4].response = Response::Unknown;
        records[7].response = Response::Unknown;
        assert_eq!(verdict(&of(records.clone())), Verdict::Linearizable);
        // Never removed, but gone.
        records.remove(7);
        assert_eq!(verdict(&of(records)), Verdict::Violation);
        // The value is observed before its write was sent.
        let records = vec![
            get(1, 2, Some(seen(1, 5))),
            record(3, 4, Request::Create(1), Response::Unknown),
        ];
        assert_eq!(verdict(&of(records)), Verdict::Violation);
        // Removed and made again by requests without an answer.
        let records = vec![
            record(1, 2, Request::Create(1), done()),
            record(3, 4, Request::Remove, Response::Unknown),
            record(5, 6, Request::Create(2), Response::Unknown),
            record(7, 8, Request::Remove, Response::Done("b".into())),
            get(9, 10, None),
        ];
        assert_eq!(verdict(&of(records)), Verdict::Linearizable);
    }

    #[test]
    fn a_violation_is_minimized() {
        let mut records = life();
        // Long before and after it.
        for number in 0..50 {
            let at = 100 + 10 * number;
            records.push(get(
                at,
                at + 1,
                Some(Observed {
                    id: "b".into(),
                    ..seen(6, 30)
                }),
            ));
        }
        records[6].response = Response::Saw(Some(seen(1, 10)));
        let shown = minimize(&of(records));
        assert!((1..=4).contains(&shown.len()), "{shown:#?}");
        assert!(shown.iter().any(|record| record.call == 14), "{shown:#?}");
        assert_eq!(verdict(&of(shown)), Verdict::Violation);
    }

    #[test]
    fn a_stale_read_put_into_a_good_history_is_found() {
        let mut records = life();
        records.insert(8, get(151, 152, Some(seen(3, 11))));
        for record in &mut records[9..] {
            record.call += 200;
            record.ret += 200;
        }
        // The removal comes after the second read.
        records[7].call = 160;
        records[7].ret = 161;
        let good = of(records);
        assert_eq!(verdict(&good), Verdict::Linearizable);
        let bad = with_a_stale_read(&good).expect("there is a read to change");
        assert_eq!(verdict(&bad), Verdict::Violation);
    }
}
