//! Parses YAML into a tree that records line numbers. Expands aliases and merge keys, within
//! size limits.
//!
//! Scalars such as `yes` or `80:80` stay strings: the code that reads a key decides its type.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, Tag};

use super::context::{Context, Location, TEXT_UNIT, VALUES_MAX};

/// Maximum nesting depth. It is ample for Compose files, and bounds all recursion over the tree.
const DEPTH_MAX: usize = 50;

/// Maximum number of documents in one file.
const DOCUMENTS_MAX: usize = 100;

pub type Map = BTreeMap<String, Node>;

/// A YAML value and its location.
#[derive(Clone, Debug)]
pub struct Node {
    pub location: Location,
    pub value: Value,
    pub mark: Mark,
}

#[derive(Clone, Debug)]
pub enum Value {
    Null,
    Text {
        text: String,
        is_quoted: bool,
    },
    List(Vec<Node>),
    Map(Map),
    /// A value whose error was already reported; further errors about it are suppressed.
    Invalid,
}

/// The `!reset` or `!override` tag, which controls merging with earlier files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mark {
    #[default]
    None,
    Reset,
    Override,
}

impl Node {
    pub fn new(location: Location, value: Value) -> Self {
        Self {
            location,
            value,
            mark: Mark::None,
        }
    }

    pub fn of_text(location: Location, text: &str) -> Self {
        let text = text.to_owned();
        Self::new(
            location,
            Value::Text {
                text,
                is_quoted: true,
            },
        )
    }

    pub fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Text { text, .. } => Some(text),
            _ => None,
        }
    }

    pub fn map(&self) -> Option<&Map> {
        match &self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub fn is_null(&self) -> bool {
        matches!(self.value, Value::Null)
    }

    /// Returns the size of this node, with its descendants, in the units of [`VALUES_MAX`].
    pub fn weight(&self) -> usize {
        1 + match &self.value {
            Value::Null | Value::Invalid => 0,
            Value::Text { text, .. } => text.len() / TEXT_UNIT,
            Value::List(items) => items.iter().map(Node::weight).sum(),
            Value::Map(map) => {
                let keys = map
                    .iter()
                    .map(|(key, node)| key.len() / TEXT_UNIT + node.weight());
                keys.sum()
            }
        }
    }
}

/// A line number and a message, for a syntax error or an exceeded limit.
pub type ParseError = (u32, String);

/// Parses all documents of a file.
pub fn documents(context: &Context<'_>, text: &str, source: u32) -> Result<Vec<Node>, ParseError> {
    let mut builder = Builder {
        context,
        frames: Vec::new(),
        anchors: HashMap::new(),
        done: Vec::new(),
    };
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| unreadable(text, &error))?;
        let line = u32::try_from(span.start.line()).unwrap_or(u32::MAX);
        let location = Location { source, line };
        let taken = builder.take(event, location);
        taken.map_err(|message| (line, message))?;
    }
    Ok(builder.done)
}

/// Converts a syntax error. Common mistakes get a hint; others keep the parser's message.
fn unreadable(text: &str, error: &ScanError) -> ParseError {
    let line = error.marker().line();
    let content = text.lines().nth(line.saturating_sub(1)).unwrap_or_default();
    let value = content.split_once(": ").map_or(content, |(_, value)| value);
    let value = value.trim_start().trim_start_matches("- ");
    let first = value.chars().next().unwrap_or(' ');
    let message = match first {
        _ if error.info().contains("recursion limit") => too_deep(),
        _ if content.trim_start_matches(' ').starts_with('\t') => {
            "a line cannot begin with a tab: use spaces".to_owned()
        }
        _ if error.info().contains("mapping values") => {
            "a string that contains a colon and a space needs quotes, e.g. 'a: b'".to_owned()
        }
        '*' | '%' | '@' | '`' => {
            format!("a string that begins with {first} needs quotes, e.g. '{first}…'")
        }
        _ => format!("invalid YAML: {}", error.info()),
    };
    (u32::try_from(line).unwrap_or(u32::MAX), message)
}

/// A list or map that is still being parsed.
struct Frame {
    location: Location,
    mark: Mark,
    anchor: usize,
    /// Nesting depth of the items parsed so far.
    height: usize,
    open: Open,
}

enum Open {
    List(Vec<Node>),
    Map {
        entries: Map,
        key: Option<(String, Location, IsMerge)>,
        /// The values given for the merge key `<<`.
        merged: Vec<Node>,
    },
}

type IsMerge = bool;

struct Anchored {
    node: Node,
    height: usize,
    weight: usize,
}

struct Builder<'a> {
    context: &'a Context<'a>,
    frames: Vec<Frame>,
    anchors: HashMap<usize, Anchored>,
    done: Vec<Node>,
}

impl Builder<'_> {
    fn take(&mut self, event: Event<'_>, location: Location) -> Result<(), String> {
        match event {
            Event::Scalar(text, style, anchor, tag) => {
                self.scalar(&text, style, (anchor, tag.as_deref()), location)
            }
            Event::SequenceStart(anchor, tag) => {
                self.open(Open::List(Vec::new()), (anchor, tag), location)
            }
            Event::MappingStart(anchor, tag) => {
                let open = Open::Map {
                    entries: Map::new(),
                    key: None,
                    merged: Vec::new(),
                };
                self.open(open, (anchor, tag), location)
            }
            Event::SequenceEnd | Event::MappingEnd => self.close(),
            Event::Alias(anchor) => self.alias(anchor, location),
            _ => Ok(()),
        }
    }

    fn count(&self, values: usize) -> Result<(), String> {
        match self.context.take(values) {
            true => Ok(()),
            false => Err(format!(
                "the files contain more than {VALUES_MAX} values after expanding aliases"
            )),
        }
    }

    fn wants_key(&self) -> bool {
        let frame = self.frames.last();
        frame.is_some_and(|frame| matches!(frame.open, Open::Map { key: None, .. }))
    }

    fn scalar(
        &mut self,
        text: &str,
        style: ScalarStyle,
        (anchor, tag): (usize, Option<&Tag>),
        location: Location,
    ) -> Result<(), String> {
        self.count(1 + text.len() / TEXT_UNIT)?;
        let (mark, is_text) = marked(tag)?;
        let is_quoted = is_text || style != ScalarStyle::Plain;
        let value = match text {
            "" | "~" | "null" | "Null" | "NULL" if !is_quoted => Value::Null,
            text => Value::Text {
                text: text.to_owned(),
                is_quoted,
            },
        };
        let node = Node {
            location,
            value,
            mark,
        };
        self.remember(anchor, &node, 0)?;
        match self.wants_key() {
            true => self.key(text, !is_quoted && text == "<<", location),
            false => self.put(node, 0),
        }
    }

    fn key(&mut self, text: &str, is_merge: IsMerge, location: Location) -> Result<(), String> {
        let Some(Open::Map { entries, key, .. }) = self.frames.last_mut().map(|one| &mut one.open)
        else {
            return Err("a key appears outside a map".to_owned());
        };
        if let Some(first) = entries.get(text) {
            return Err(format!(
                "duplicate key `{text}`, first defined on line {}: remove one of them",
                first.location.line
            ));
        }
        *key = Some((text.to_owned(), location, is_merge));
        Ok(())
    }

    fn alias(&mut self, anchor: usize, location: Location) -> Result<(), String> {
        let Some(anchored) = self.anchors.get(&anchor) else {
            return Err("an alias cannot be used inside its own anchor".to_owned());
        };
        self.count(anchored.weight)?;
        let (node, height) = (anchored.node.clone(), anchored.height);
        if self.frames.len() + height > DEPTH_MAX {
            return Err(too_deep());
        }
        if self.wants_key() {
            let text = node.text().ok_or_else(no_key)?;
            return self.key(text, false, location);
        }
        self.put(node, height)
    }

    fn open(
        &mut self,
        open: Open,
        (anchor, tag): (usize, Option<Cow<'_, Tag>>),
        location: Location,
    ) -> Result<(), String> {
        self.count(1)?;
        if self.wants_key() {
            return Err(no_key());
        }
        if self.frames.len() >= DEPTH_MAX {
            return Err(too_deep());
        }
        let (mark, _) = marked(tag.as_deref())?;
        self.frames.push(Frame {
            location,
            mark,
            anchor,
            height: 0,
            open,
        });
        Ok(())
    }

    fn close(&mut self) -> Result<(), String> {
        let Some(frame) = self.frames.pop() else {
            return Ok(());
        };
        let value = match frame.open {
            Open::List(items) => Value::List(items),
            Open::Map {
                mut entries,
                merged,
                ..
            } => {
                for node in merged {
                    merge_key(&mut entries, node);
                }
                Value::Map(entries)
            }
        };
        let node = Node {
            location: frame.location,
            value,
            mark: frame.mark,
        };
        self.remember(frame.anchor, &node, frame.height)?;
        self.put(node, frame.height)
    }

    fn remember(&mut self, anchor: usize, node: &Node, height: usize) -> Result<(), String> {
        // The parser uses anchor ID 0 for a value without an anchor.
        if anchor == 0 {
            return Ok(());
        }
        let weight = node.weight();
        self.count(weight)?;
        let anchored = Anchored {
            node: node.clone(),
            height,
            weight,
        };
        self.anchors.insert(anchor, anchored);
        Ok(())
    }

    fn put(&mut self, mut node: Node, height: usize) -> Result<(), String> {
        let Some(frame) = self.frames.last_mut() else {
            self.done.push(node);
            return match self.done.len() > DOCUMENTS_MAX {
                true => Err(format!(
                    "the file contains more than {DOCUMENTS_MAX} documents"
                )),
                false => Ok(()),
            };
        };
        frame.height = frame.height.max(height + 1);
        match &mut frame.open {
            Open::List(items) => items.push(node),
            Open::Map {
                entries,
                key,
                merged,
            } => match key.take() {
                Some((_, _, true)) if can_merge(&node) => merged.push(node),
                Some((_, _, true)) => {
                    return Err("`<<` takes a map or a list of maps, e.g. <<: *common".to_owned());
                }
                Some((name, location, false)) => {
                    // Errors should point at the key's line, not at the first line of its value.
                    node.location = location;
                    entries.insert(name, node);
                }
                None => return Err(no_key()),
            },
        }
        Ok(())
    }
}

fn too_deep() -> String {
    format!("values are nested more than {DEPTH_MAX} levels deep")
}

fn no_key() -> String {
    "a key must be a string, e.g. image: nginx (a string that begins with { or [ needs quotes)"
        .to_owned()
}

/// Interprets a YAML tag. Returns its [`Mark`] (`!reset` or `!override`), and whether the tag makes
/// the value a string.
fn marked(tag: Option<&Tag>) -> Result<(Mark, bool), String> {
    let Some(tag) = tag else {
        return Ok((Mark::None, false));
    };
    match (tag.is_yaml_core_schema(), tag.suffix.as_str()) {
        (true, "str") | (false, "!" | "") => Ok((Mark::None, true)),
        (true, "int" | "float" | "bool" | "null" | "map" | "seq" | "merge") => {
            Ok((Mark::None, false))
        }
        (false, "reset") => Ok((Mark::Reset, false)),
        (false, "override") => Ok((Mark::Override, false)),
        _ => Err(format!(
            "unknown tag {tag}: only !reset and !override are supported"
        )),
    }
}

/// Returns whether the node is a valid value for the merge key `<<`.
fn can_merge(node: &Node) -> bool {
    match &node.value {
        Value::Null | Value::Map(_) => true,
        Value::List(items) => items.iter().all(|item| item.map().is_some()),
        _ => false,
    }
}

/// Adds the entries of a `<<` value. Existing entries take precedence.
fn merge_key(entries: &mut Map, node: Node) {
    match node.value {
        Value::Map(map) => {
            for (key, node) in map {
                entries.entry(key).or_insert(node);
            }
        }
        Value::List(items) => {
            for item in items {
                merge_key(entries, item);
            }
        }
        _ => {}
    }
}
