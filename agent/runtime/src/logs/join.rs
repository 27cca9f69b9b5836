//! Joins the records of a long line. Pure.

use bytes::BytesMut;

use super::file::MAX_PIECE;
use crate::LogLine;

/// How long a follower waits for the end of a line, by the times of the records. A progress bar has none.
const PATIENCE_NANOS: i128 = 60_000_000_000;

/// The start of a line.
#[derive(Default)]
struct Pending {
    data: BytesMut,
    /// The times of its first and last records.
    since: i128,
    time_nanos: i128,
}

impl Pending {
    /// Removes the first `length` bytes as a line.
    fn take(&mut self, stderr: bool, length: usize) -> LogLine {
        LogLine {
            stderr,
            time_nanos: self.time_nanos,
            data: self.data.split_to(length).freeze(),
        }
    }
}

/// Turns records into lines of at most `max` bytes. A line has the time of its last record.
pub(super) struct Joiner {
    max: usize,
    follows: bool,
    /// For stdout and stderr.
    pending: [Pending; 2],
}

impl Joiner {
    pub fn new(max: usize, follows: bool) -> Self {
        let pending = Default::default();
        Self {
            max,
            follows,
            pending,
        }
    }

    /// Adds a record, and appends the lines that it completes to `lines`.
    pub fn push(&mut self, record: LogLine, lines: &mut Vec<LogLine>) {
        let (stderr, now) = (record.stderr, record.time_nanos);
        // A short record without a newline is the end of its stream.
        let is_last = record.data.ends_with(b"\n") || record.data.len() < MAX_PIECE;
        let own = &mut self.pending[usize::from(stderr)];
        if is_last && own.data.is_empty() {
            lines.push(record);
        } else {
            if own.data.is_empty() {
                own.since = now;
            }
            own.data.extend_from_slice(&record.data);
            own.time_nanos = now;
            while own.data.len() - usize::from(own.data.ends_with(b"\n")) > self.max {
                lines.push(own.take(stderr, boundary(&own.data, self.max)));
            }
            if is_last {
                lines.push(own.take(stderr, own.data.len()));
                *own = Pending::default();
            }
        }
        for (stderr, it) in [false, true].into_iter().zip(&mut self.pending) {
            if self.follows && !it.data.is_empty() && now - it.since > PATIENCE_NANOS {
                // Keep the start of an incomplete character.
                let last = boundary(&it.data, it.data.len() - 1);
                let is_cut =
                    str::from_utf8(&it.data[last..]).is_err_and(|it| it.error_len().is_none());
                (it.since, it.time_nanos) = (now, now);
                let length = if is_cut { last } else { it.data.len() };
                lines.extend((length > 0).then(|| it.take(stderr, length)));
            }
        }
    }

    /// Whether every record has been returned in a line.
    pub fn is_empty(&self) -> bool {
        self.pending.iter().all(|it| it.data.is_empty())
    }

    /// Returns the unfinished lines.
    pub fn finish(&mut self) -> Vec<LogLine> {
        let streams = [false, true].into_iter().zip(&mut self.pending);
        let lines = streams.map(|(stderr, it)| it.take(stderr, it.data.len()));
        lines.filter(|line| !line.data.is_empty()).collect()
    }
}

/// Returns the last offset up to `at` that is not within a UTF-8 character.
pub(super) fn boundary(text: &[u8], at: usize) -> usize {
    let is_start = |at: &usize| text.get(*at).is_none_or(|byte| byte & 0xc0 != 0x80);
    (at.saturating_sub(3)..=at).rfind(is_start).unwrap_or(at)
}

#[cfg(test)]
mod tests {
    use super::super::file::{Splitter, parse};
    use super::*;

    /// Writes to stdout and stderr as a shim does, and reads the lines back.
    fn joined(writes: &[(bool, &[u8])], max: usize) -> Vec<(bool, String)> {
        let (mut splitters, mut file) = ([Splitter::default(), Splitter::default()], Vec::new());
        for (stderr, data) in writes {
            splitters[usize::from(*stderr)].push(*stderr, 1, data, &mut file);
        }
        splitters[0].finish(false, 2, &mut file);
        let (mut joiner, mut lines) = (Joiner::new(max, false), Vec::new());
        for record in file.split(|it| *it == b'\n').filter_map(parse) {
            joiner.push(record, &mut lines);
        }
        lines.extend(joiner.finish());
        let text = |line: LogLine| (line.stderr, String::from_utf8(line.data.into()).unwrap());
        lines.into_iter().map(text).collect()
    }

    #[test]
    fn a_long_line_is_whole_also_around_a_line_of_the_other_stream() {
        let long = format!("a{}\n", "é".repeat(20_000));
        let (start, end) = long.as_bytes().split_at(20_000);
        let writes = [
            (false, start),
            (true, b"error\n"),
            (false, end),
            (false, b"end"),
        ];
        let expected = [(true, "error\n"), (false, &long), (false, "end")];
        assert_eq!(
            joined(&writes, 1 << 20),
            expected.map(|it| (it.0, it.1.to_owned()))
        );
    }

    #[test]
    fn a_follower_gets_an_endless_line_after_a_minute() {
        let record = |stderr, seconds: i128, data: Vec<u8>| LogLine {
            stderr,
            time_nanos: seconds * 1_000_000_000,
            data: data.into(),
        };
        for (follows, count) in [(false, 2), (true, 3)] {
            let (mut joiner, mut lines) = (Joiner::new(1 << 20, follows), Vec::new());
            joiner.push(record(true, 0, vec![b'#'; MAX_PIECE]), &mut lines);
            joiner.push(record(false, 59, b"a\n".into()), &mut lines);
            assert_eq!(lines.len(), 1);
            joiner.push(record(false, 61, b"b\n".into()), &mut lines);
            assert_eq!((lines.len(), joiner.is_empty()), (count, follows));
        }
    }

    #[test]
    fn a_line_above_the_limit_is_cut_between_characters() {
        let mixed = format!("a{}\n", "é𝄞".repeat(20_000));
        let exact = "a".repeat(40_000) + "\n";
        for (text, count) in [(mixed, 4), (exact, 1), ("a".repeat(MAX_PIECE), 1)] {
            let pieces = joined(&[(false, text.as_bytes())], 40_000);
            assert_eq!(pieces.len(), count);
            assert_eq!(String::from_iter(pieces.into_iter().map(|it| it.1)), text);
        }
    }
}
