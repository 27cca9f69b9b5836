//! Configures the YAML parser to accept what go-yaml, the parser of Docker and Compose, accepts.
//!
//! The parser has options for most of go-yaml's departures from YAML 1.2. The remaining ones are
//! rewritten as standard YAML before parsing; no rewrite changes a line number.

use std::borrow::Cow;
use std::ops::Range;

use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, ScanError, StrInput};

/// Maximum number of bytes scanned for rewrites. Each rewrite scans the file from its start.
const SCANNED_MAX: usize = 64 << 20;

/// A byte range of the source, and its replacement.
type Rewrite = (Range<usize>, String);

/// Returns a parser that leaves the resolution of aliases to the caller, because go-yaml keeps
/// anchors from one document to the next.
pub fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    let options = granit_parser::options! {
        block_scalar_eof_without_line_feed: true,
        bom_inside_document_as_content: true,
        emit_anchor_events: true,
        emit_unresolved_aliases: true,
        emit_comments: false,
    };
    Parser::new_from_str_with_options(text, options)
}

/// Rewrites the constructs that only go-yaml accepts. Other syntax errors remain in the text.
pub fn standardize(text: &str) -> Cow<'_, str> {
    let mut text = Cow::Borrowed(text);
    let mut scanned = 0;
    while scanned < SCANNED_MAX
        && let Some((range, replacement)) = next_rewrite(&text)
    {
        scanned += range.end;
        text.to_mut().replace_range(range, &replacement);
    }
    text
}

fn next_rewrite(text: &str) -> Option<Rewrite> {
    // For each open collection: whether its next node is a key, if it is a map in braces.
    let mut open: Vec<Option<bool>> = Vec::new();
    for event in parser(text) {
        let (event, span) = match event {
            Ok(event) => event,
            Err(error) => return rewrite_of_error(text, &error),
        };
        let range = span.byte_range()?;
        let source = text.get(range.clone())?;
        let is_node = event.is_node() || matches!(event, Event::UnresolvedAlias { .. });
        let is_key = match open.last_mut() {
            Some(Some(is_key)) if is_node => std::mem::replace(is_key, !*is_key),
            _ => false,
        };
        match event {
            Event::MappingStart { .. } => open.push(source.starts_with('{').then_some(true)),
            Event::SequenceStart { .. } => open.push(None),
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => drop(open.pop()),
            // In `[a:]` and `{key: a:}`, go-yaml reads the string "a:"; YAML 1.2 reads a key.
            Event::Scalar {
                style: ScalarStyle::Plain { .. },
                ..
            } if !is_key
                && matches!(text.get(range.end..range.end + 2), Some(":," | ":]" | ":}")) =>
            {
                let quoted = format!("'{}:'", source.replace('\'', "''"));
                return Some((range.start..range.end + 1, quoted));
            }
            _ => {}
        }
    }
    None
}

fn rewrite_of_error(text: &str, error: &ScanError) -> Option<Rewrite> {
    let at = error.marker().byte_offset()?;
    let rest = text.get(at..)?;
    match error.kind() {
        // "x"# comment
        ErrorKind::CommentNotSeparated if rest.starts_with('#') => Some((at..at, " ".to_owned())),
        // [tar, -xf, -]
        ErrorKind::PlainScalarStartsWithDashFlowIndicator if rest.starts_with('-') => {
            Some((at..at + 1, "'-'".to_owned()))
        }
        // "it\'s"
        ErrorKind::UnknownQuotedScalarEscape => {
            let backslash = at + escaped_apostrophe(rest)?;
            Some((backslash..backslash + 1, String::new()))
        }
        // A line between brackets that is indented with tabs.
        ErrorKind::TabInBlockIndentation => {
            let start = text[..at].rfind('\n')? + 1;
            ends_in_flow(&text[..start]).then(|| (start..at, " ".to_owned()))
        }
        _ => None,
    }
}

/// Returns whether `text` ends inside brackets or braces.
fn ends_in_flow(text: &str) -> bool {
    let error = parser(text).find_map(Result::err);
    error.is_some_and(|error| matches!(error.kind(), ErrorKind::UnclosedFlowCollection { .. }))
}

/// Returns the offset of the first `\'` in the double-quoted string at the start of `text`.
fn escaped_apostrophe(text: &str) -> Option<usize> {
    let mut bytes = text.bytes().enumerate().skip(1);
    loop {
        match bytes.next()? {
            (_, b'"') => return None,
            (at, b'\\') if bytes.next()?.1 == b'\'' => return Some(at),
            _ => {}
        }
    }
}

/// Describes a syntax error. Common mistakes get a hint; others keep the parser's message.
pub fn describe(text: &str, error: &ScanError) -> String {
    let line = error.marker().line();
    let content = text.lines().nth(line.saturating_sub(1)).unwrap_or_default();
    // The parser notices a key without its space only on the next line.
    let mut near = (1..)
        .zip(text.lines())
        .take(line)
        .skip(line.saturating_sub(2));
    if let Some((line, _)) = near.find(|(_, text)| has_misplaced_no_break_space(text)) {
        return format!("line {line} has a no-break space (U+00A0): replace it with a space");
    }
    let value = content.split_once(": ").map_or(content, |(_, value)| value);
    let value = value.trim_start().trim_start_matches("- ");
    match value.chars().next().unwrap_or(' ') {
        _ if content.trim_start_matches(' ').starts_with('\t') => {
            "a line cannot begin with a tab: use spaces".to_owned()
        }
        _ if *error.kind() == ErrorKind::MappingValueNotAllowed => {
            "a string that contains a colon and a space needs quotes, e.g. 'a: b'".to_owned()
        }
        first @ ('*' | '%' | '@' | '`') => {
            format!("a string that begins with {first} needs quotes, e.g. '{first}…'")
        }
        _ => format!("invalid YAML: {}", error.info()),
    }
}

/// Returns whether a no-break space, as text copied from a web page has, indents the line or
/// follows its key.
fn has_misplaced_no_break_space(line: &str) -> bool {
    let after_key = line.split_once(':').map_or("", |(_, rest)| rest);
    line.trim_start_matches([' ', '-']).starts_with('\u{a0}') || after_key.starts_with('\u{a0}')
}
