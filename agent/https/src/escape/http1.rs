//! Finds the request lines of an HTTP/1.1 connection, and the requests with two lengths.

use super::{Scanner, Step, escaped};
use crate::limits::ESCAPED_MAX;

/// Ends the headers of a request that has both a length and a coding, so that hyper refuses it. hyper
/// would otherwise drop the length, which a load balancer in front may have believed.
const REFUSAL: &[u8] = b"Transfer-Encoding: ambiguous\r\n\r\n";

#[derive(Default)]
pub struct Http1 {
    /// The bytes that come before the next line.
    skipped: u64,
    next: Line,
    /// Whether the current request may end HTTP on this connection.
    upgrades: bool,
    /// Whether the server accepts upgrades to `h2c`, and requests with two lengths, as Go's does.
    is_lenient: bool,
}

impl Http1 {
    pub(super) fn lenient() -> Self {
        Self {
            is_lenient: true,
            ..Self::default()
        }
    }
}

#[derive(Clone, Copy, Default)]
enum Line {
    #[default]
    Request,
    /// A header of a request, and what follows the headers as far as is known.
    Header(After),
    ChunkSize,
    Trailer,
    /// The rest of the connection is not scanned.
    Unknown,
}

#[derive(Clone, Copy)]
enum After {
    Nothing,
    Bytes(u64),
    Chunks,
    Both,
    Unknown,
}

impl Scanner for Http1 {
    fn step(&mut self, input: &[u8]) -> Step {
        if self.skipped > 0 {
            let count = self.skipped.min(input.len() as u64);
            self.skipped -= count;
            return Step::Pass(count as usize);
        } else if matches!(self.next, Line::Unknown) {
            return Step::Pass(input.len());
        }
        let Some(end) = memchr::memchr(b'\n', input) else {
            // A method begins with a letter. hyper refuses anything else without waiting for more.
            let is_http = !matches!(self.next, Line::Request) || is_start(input[0]);
            if is_http && input.len() < ESCAPED_MAX {
                return Step::Wait;
            }
            self.next = Line::Unknown;
            return Step::Pass(input.len());
        };
        let (line, is_request) = (&input[..=end], matches!(self.next, Line::Request));
        let (text, is_ambiguous) = (
            line.trim_ascii_end(),
            matches!(self.next, Line::Header(After::Both)),
        );
        (self.skipped, self.next) = follow(self.next, text);
        if self.is_lenient && matches!(self.next, Line::Header(After::Both)) {
            self.next = Line::Header(After::Chunks);
        }
        if is_ambiguous && text.is_empty() {
            return Step::Replace(line.len(), REFUSAL.to_vec());
        }
        let is_header = matches!(self.next, Line::Header(_));
        self.upgrades |=
            is_header && value(text, "upgrade:").is_some_and(|it| self.is_lenient || it != b"h2c");
        if self.upgrades && !is_header {
            self.next = Line::Unknown;
        }
        match is_request.then(|| escaped(line)).flatten() {
            Some(new) => Step::Replace(line.len(), new),
            None => Step::Pass(line.len()),
        }
    }
}

fn is_start(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || byte == b'\r'
}

/// Returns the number of bytes between `line` and the next one, and what that is.
fn follow(kind: Line, line: &[u8]) -> (u64, Line) {
    match (kind, line.is_empty()) {
        (Line::Request | Line::Trailer | Line::Header(After::Nothing), true) => (0, Line::Request),
        (Line::Request, false) => (0, Line::Header(After::Nothing)),
        (Line::Header(After::Bytes(length)), true) => (length, Line::Request),
        (Line::Header(After::Chunks), true) => (0, Line::ChunkSize),
        (Line::Header(after), false) => (0, Line::Header(with_header(after, line))),
        (Line::Trailer, false) => (0, Line::Trailer),
        (Line::ChunkSize, _) => match line.split(|it| *it == b';').next().and_then(number::<16>) {
            Some(0) => (0, Line::Trailer),
            Some(size) => (size.saturating_add(2), Line::ChunkSize),
            None => (0, Line::Unknown),
        },
        (Line::Header(After::Both | After::Unknown) | Line::Unknown, _) => (0, Line::Unknown),
    }
}

fn value<'a>(line: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let (start, value) = line.split_at_checked(name.len())?;
    start
        .eq_ignore_ascii_case(name.as_bytes())
        .then(|| value.trim_ascii())
}

fn with_header(after: After, line: &[u8]) -> After {
    match (
        after,
        value(line, "content-length:"),
        value(line, "transfer-encoding:"),
    ) {
        (After::Bytes(_), _, Some(_)) | (After::Chunks, Some(_), _) => After::Both,
        (After::Both | After::Unknown, ..) => after,
        (After::Nothing, _, Some(_)) => After::Chunks,
        (_, Some(length), _) => number::<10>(length).map_or(After::Unknown, After::Bytes),
        _ => after,
    }
}

fn number<const RADIX: u32>(text: &[u8]) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(text.trim_ascii()).ok()?, RADIX).ok()
}
