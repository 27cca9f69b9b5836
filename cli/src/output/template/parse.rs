//! Reads a template.

use serde_json::{Number, Value};

use super::{Node, Part, Pipeline};

/// Nesting of blocks and parentheses.
const DEPTH_MAX: usize = 16;

/// What ends a block.
#[derive(Clone, Debug, PartialEq)]
enum Closing {
    Text,
    End,
    /// With the words after `else`.
    Else(String),
}

/// The nodes of a whole template.
pub fn template(text: &str) -> Result<Vec<Node>, String> {
    let unescaped = text.replace("\\t", "\t").replace("\\n", "\n");
    let mut reader = Reader {
        rest: &unescaped,
        trim: false,
    };
    match reader.block(0)? {
        (nodes, Closing::Text) => Ok(nodes),
        (_, Closing::End) => Err(wrong("unexpected {{end}}")),
        (_, Closing::Else(_)) => Err(wrong("unexpected {{else}}")),
    }
}

fn wrong(what: &str) -> String {
    format!("template parsing error: {what}")
}

struct Reader<'a> {
    rest: &'a str,
    /// The action before ended with `-}}`: white space that follows is left out.
    trim: bool,
}

impl Reader<'_> {
    /// The text before the next action, and the action; `None` at the end.
    fn next(&mut self) -> Result<(String, Option<String>), String> {
        let (text, after) = match self.rest.split_once("{{") {
            Some((text, after)) => (text, Some(after)),
            None => (self.rest, None),
        };
        let text = if self.trim { text.trim_start() } else { text };
        let Some(after) = after else {
            self.rest = "";
            return Ok((text.to_owned(), None));
        };
        let trims = after.strip_prefix("- ");
        let text = if trims.is_some() {
            text.trim_end()
        } else {
            text
        };
        let after = trims.unwrap_or(after);
        let close = close(after).ok_or_else(|| wrong("unclosed action"))?;
        let action = &after[..close];
        self.rest = &after[close + 2..];
        let trimmed = action.strip_suffix(" -");
        self.trim = trimmed.is_some();
        Ok((
            text.to_owned(),
            Some(trimmed.unwrap_or(action).trim().to_owned()),
        ))
    }

    fn block(&mut self, depth: usize) -> Result<(Vec<Node>, Closing), String> {
        if depth > DEPTH_MAX {
            return Err(wrong("nested too deeply"));
        }
        let mut nodes = Vec::new();
        loop {
            let (text, action) = self.next()?;
            if !text.is_empty() {
                nodes.push(Node::Text(text));
            }
            let Some(action) = action else {
                return Ok((nodes, Closing::Text));
            };
            let (keyword, rest) = action
                .split_once(char::is_whitespace)
                .unwrap_or((&action, ""));
            match keyword {
                "end" => return Ok((nodes, Closing::End)),
                "else" => return Ok((nodes, Closing::Else(rest.trim().to_owned()))),
                "if" | "with" | "range" => nodes.push(self.compound(keyword, rest, depth)?),
                _ if action.starts_with("/*") && action.ends_with("*/") => {}
                _ => nodes.push(shown(&action, depth)?),
            }
        }
    }

    /// A block and what follows its `else`, up to its `end`.
    fn compound(&mut self, keyword: &str, rest: &str, depth: usize) -> Result<Node, String> {
        let (names, over) = match assigned(rest) {
            Some((names, rest)) => (names, pipeline(rest, depth)?),
            None => (Vec::new(), pipeline(rest, depth)?),
        };
        let (body, end) = self.block(depth + 1)?;
        let other = match end {
            Closing::End => Vec::new(),
            Closing::Else(words) if words.is_empty() => match self.block(depth + 1)? {
                (nodes, Closing::End) => nodes,
                _ => return Err(wrong("expected {{end}}")),
            },
            Closing::Else(words) => {
                let (keyword, rest) = words
                    .split_once(char::is_whitespace)
                    .unwrap_or((&words, ""));
                if !matches!(keyword, "if" | "with") {
                    return Err(wrong(&format!("unexpected {keyword:?} after else")));
                }
                vec![self.compound(keyword, rest, depth + 1)?]
            }
            Closing::Text => return Err(wrong("unexpected EOF")),
        };
        Ok(match keyword {
            "range" => Node::Range(names, over, body, other),
            "with" => Node::With(names, over, body, other),
            _ => Node::If(names, over, body, other),
        })
    }
}

/// Where an action ends: `}}` outside of quotes.
fn close(text: &str) -> Option<usize> {
    let mut quote = None;
    let mut escaped = false;
    for (place, char) in text.char_indices() {
        match quote {
            _ if escaped => escaped = false,
            Some('"') if char == '\\' => escaped = true,
            Some(open) if char == open => quote = None,
            Some(_) => {}
            None if matches!(char, '"' | '`') => quote = Some(char),
            None if text[place..].starts_with("}}") => return Some(place),
            None => {}
        }
    }
    None
}

fn shown(action: &str, depth: usize) -> Result<Node, String> {
    Ok(match assigned(action) {
        Some((mut names, rest)) if names.len() == 1 => {
            Node::Set(names.remove(0), pipeline(rest, depth)?)
        }
        Some(_) => return Err(wrong("too many declarations in command")),
        None => Node::Show(pipeline(action, depth)?),
    })
}

/// `$a := …`, `$i, $a := …`, `$a = …`: the names without `$`, and what follows.
fn assigned(text: &str) -> Option<(Vec<String>, &str)> {
    let (names, rest) = text.split_once('=')?;
    let names = names.strip_suffix(':').unwrap_or(names).split(',');
    let names: Option<Vec<String>> = names
        .map(|name| name.trim().strip_prefix('$').map(str::to_owned))
        .collect();
    let names = names?;
    let good = |name: &String| {
        name.chars()
            .all(|char| char.is_alphanumeric() || char == '_')
    };
    (names.len() <= 2 && names.iter().all(good)).then_some((names, rest))
}

fn pipeline(text: &str, depth: usize) -> Result<Pipeline, String> {
    let mut rest = text;
    let pipeline = commands(&mut rest, depth)?;
    match rest {
        "" => Ok(pipeline),
        _ => Err(wrong("unexpected \")\"")),
    }
}

/// Up to the end, or to a parenthesis that closes.
fn commands(rest: &mut &str, depth: usize) -> Result<Pipeline, String> {
    if depth > DEPTH_MAX {
        return Err(wrong("nested too deeply"));
    }
    let mut commands = vec![Vec::new()];
    loop {
        *rest = rest.trim_start();
        match rest.chars().next() {
            None | Some(')') => break,
            Some('|') => {
                *rest = &rest[1..];
                commands.push(Vec::new());
            }
            Some(_) => {
                let part = part(rest, depth)?;
                if let Some(command) = commands.last_mut() {
                    command.push(part);
                }
            }
        }
    }
    if commands.iter().any(Vec::is_empty) {
        return Err(wrong("missing value for command"));
    }
    Ok(commands)
}

fn part(rest: &mut &str, depth: usize) -> Result<Part, String> {
    if let Some(inner) = rest.strip_prefix('(') {
        *rest = inner;
        let inner = commands(rest, depth + 1)?;
        *rest = rest
            .strip_prefix(')')
            .ok_or_else(|| wrong("unclosed left paren"))?;
        return Ok(Part::Group(inner, fields(word(rest))?));
    }
    if rest.starts_with('"') {
        let mut escaped = false;
        let end = rest.char_indices().skip(1).find(|&(_, char)| {
            let closes = char == '"' && !escaped;
            escaped = char == '\\' && !escaped;
            closes
        });
        let (end, _) = end.ok_or_else(|| wrong("unterminated quoted string"))?;
        let (quoted, after) = rest.split_at(end + 1);
        // `template` has replaced these escapes everywhere, and JSON does not allow the characters.
        let quoted = quoted.replace('\t', "\\t").replace('\n', "\\n");
        let text: String =
            serde_json::from_str(&quoted).map_err(|_| wrong("invalid quoted string"))?;
        *rest = after;
        return Ok(Part::Is(text.into()));
    }
    if let Some(raw) = rest.strip_prefix('`') {
        let (text, after) = raw
            .split_once('`')
            .ok_or_else(|| wrong("unterminated raw quoted string"))?;
        *rest = after;
        return Ok(Part::Is(text.into()));
    }
    let word = word(rest);
    if let Some(name) = word.strip_prefix('$') {
        let (name, path) = name.split_at(name.find('.').unwrap_or(name.len()));
        return Ok(Part::Variable(name.to_owned(), fields(path)?));
    }
    if word.starts_with('.') {
        return Ok(Part::Field(fields(word)?));
    }
    Ok(match word {
        "" => return Err(wrong(&format!("unexpected {:?}", rest.chars().next()))),
        "true" => Part::Is(true.into()),
        "false" => Part::Is(false.into()),
        "nil" => Part::Is(Value::Null),
        _ => match word.parse::<Number>() {
            Ok(number) => Part::Is(number.into()),
            Err(_) => Part::Function(word.to_owned()),
        },
    })
}

/// Up to white space or what else ends a word.
fn word<'a>(rest: &mut &'a str) -> &'a str {
    let end = rest.find(|char: char| char.is_whitespace() || "|()\"`".contains(char));
    let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
    *rest = after;
    word
}

/// ".A.B"; "." and "" are the thing itself.
fn fields(path: &str) -> Result<Vec<String>, String> {
    if matches!(path, "" | ".") {
        return Ok(Vec::new());
    }
    let Some(path) = path.strip_prefix('.') else {
        return Err(wrong(&format!("unexpected {path:?}")));
    };
    let fields = path.split('.');
    if fields.clone().any(str::is_empty) {
        return Err(wrong(&format!("unexpected <.> in .{path}")));
    }
    Ok(fields.map(str::to_owned).collect())
}
