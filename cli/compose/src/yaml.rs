//! Parses YAML into a tree that records line numbers. Expands aliases and merge keys, within
//! size limits.
//!
//! Scalars such as `yes` or `80:80` stay strings: the code that reads a key decides its type.

mod node;
pub mod scalar;
mod syntax;

use std::borrow::Cow;
use std::collections::HashMap;

use base64::Engine as _;
use granit_parser::{ErrorKind, Event, ScalarStyle, Tag};
pub use node::{Map, Mark, Node, Value};

use super::context::{Context, Location, TEXT_UNIT, VALUES_MAX};

/// Maximum nesting depth. It is ample for Compose files, and bounds all recursion over the tree.
const DEPTH_MAX: usize = 50;

/// Maximum number of documents in one file.
const DOCUMENTS_MAX: usize = 100;

/// The prefix that `!!` stands for in a tag.
const STANDARD_TAGS: &str = "tag:yaml.org,2002:";

/// A line number and a message, for a syntax error or an exceeded limit.
pub type ParseError = (u32, String);

/// Parses the documents of a file, except for empty ones. Each must be a map.
pub fn documents(context: &Context<'_>, text: &str, source: u32) -> Result<Vec<Node>, ParseError> {
    let mut builder = Builder {
        context,
        frames: Vec::new(),
        anchors: HashMap::new(),
        anchor_ids: HashMap::new(),
        done: Vec::new(),
    };
    let text = syntax::standardize(text);
    for event in syntax::parser(&text) {
        let (line, message) = match event {
            Ok((event, span)) => {
                let location = Location::new(source, span.start.line());
                let taken = builder.take(event, location);
                taken.map_err(|message| (location.line, message))?;
                continue;
            }
            Err(error) if *error.kind() == ErrorKind::RecursionLimitExceeded => {
                (error.marker().line(), too_deep())
            }
            Err(error) => (error.marker().line(), syntax::describe(&text, &error)),
        };
        return Err((Location::new(source, line).line, message));
    }
    match builder.done.iter().find(|node| node.map().is_none()) {
        Some(other) => {
            let message = "a Compose file must be a map of keys, e.g. services:";
            Err((other.location.line, message.to_owned()))
        }
        None => Ok(builder.done),
    }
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
    /// The latest anchor of each name.
    anchor_ids: HashMap<String, usize>,
    done: Vec<Node>,
}

impl Builder<'_> {
    fn take(&mut self, event: Event<'_>, location: Location) -> Result<(), String> {
        match event {
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => self.scalar(&value, style, (anchor_id, tag.as_deref()), location),
            Event::SequenceStart { anchor_id, tag, .. } => {
                self.open(Open::List(Vec::new()), (anchor_id, tag), location)
            }
            Event::MappingStart { anchor_id, tag, .. } => {
                let open = Open::Map {
                    entries: Map::new(),
                    key: None,
                    merged: Vec::new(),
                };
                self.open(open, (anchor_id, tag), location)
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => self.close(),
            Event::Anchor {
                anchor_id, name, ..
            } => {
                self.anchor_ids.insert(name.into_owned(), anchor_id);
                Ok(())
            }
            Event::Alias { anchor_id, .. } => self.alias(anchor_id, location),
            Event::UnresolvedAlias { name, .. } => match self.anchor_ids.get(name.as_ref()) {
                Some(anchor) => self.alias(*anchor, location),
                None => Err(
                    "no anchor is defined for this alias; a string that begins with * \
                             needs quotes, e.g. '*…'"
                        .to_owned(),
                ),
            },
            _ => Ok(()),
        }
    }

    /// Returns the merge behaviour that a tag selects. Warns about tags that Docker ignores.
    fn mark(&self, tag: Option<&Tag>, location: Location) -> Mark {
        let Some(tag) = tag.filter(|tag| tag.handle() == "!") else {
            return Mark::None;
        };
        match tag.suffix() {
            "reset" => Mark::Reset,
            "override" => Mark::Override,
            "" => Mark::None,
            _ => {
                // The message omits the tag, which may be a password that lacks its quotes.
                let message = "the unknown YAML tag is ignored; a string that begins with ! \
                               needs quotes, e.g. '!…'";
                self.context.warn(location, "", message);
                Mark::None
            }
        }
    }

    fn count(&self, values: usize) -> Result<(), String> {
        if self.context.take(values) {
            Ok(())
        } else {
            Err(format!(
                "the files contain more than {VALUES_MAX} values after expanding aliases"
            ))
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
        let mark = self.mark(tag, location);
        let standard = tag.and_then(|tag| tag.suffix_in_namespace(STANDARD_TAGS));
        let is_custom = mark == Mark::None && tag.is_some_and(|tag| tag.original() != "!");
        let is_quoted = match standard.as_deref() {
            Some("int" | "float" | "bool" | "null" | "timestamp" | "merge") => false,
            _ => is_custom || !matches!(style, ScalarStyle::Plain { .. }),
        };
        let value = match text {
            _ if standard.as_deref() == Some("binary") => Value::string(from_base64(text)?),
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
        if self.wants_key() {
            self.key(text, !is_quoted && text == "<<", location)
        } else {
            self.put(node, 0)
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
        let mark = self.mark(tag.as_deref(), location);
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
            self.done.extend(Some(node).filter(|node| !node.is_null()));
            return if self.done.len() > DOCUMENTS_MAX {
                Err(format!(
                    "the file contains more than {DOCUMENTS_MAX} documents"
                ))
            } else {
                Ok(())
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

/// Decodes the value of a `!!binary` scalar.
fn from_base64(text: &str) -> Result<String, String> {
    let digits: String = text.split_whitespace().collect();
    let data = base64::engine::general_purpose::STANDARD.decode(digits);
    let text = data.ok().and_then(|data| String::from_utf8(data).ok());
    text.ok_or_else(|| "a !!binary value must be UTF-8 text in Base64".to_owned())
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
