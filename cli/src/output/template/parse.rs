//! The parser for Go templates.

use serde_json::{Number, Value};

use super::{Node, Part, Pipeline};

/// Maximum nesting depth of blocks and parentheses.
const DEPTH_MAX: usize = 16;

/// The terminator of a block.
#[derive(Clone, Debug, PartialEq)]
enum Closing {
    Text,
    End,
    /// An `{{else …}}` action, with the text that follows the keyword.
    Else(String),
}

/// Parses a whole template.
pub fn template(text: &str) -> Result<Vec<Node>, String> {
    let unescaped = text.replace("\\t", "\t").replace("\\n", "\n");
    let mut reader = Reader {
        rest: &unescaped,
        trim: false,
    };
    match reader.block(0)? {
        (nodes, Closing::Text) => Ok(nodes),
        (_, Closing::End) => Err(parse_error("unexpected {{end}}")),
        (_, Closing::Else(_)) => Err(parse_error("unexpected {{else}}")),
    }
}

fn parse_error(what: &str) -> String {
    format!("template parsing error: {what}")
}

struct Reader<'a> {
    rest: &'a str,
    /// The previous action ended with `-}}`, so the following whitespace is trimmed.
    trim: bool,
}

impl Reader<'_> {
    /// Returns the text before the next action, and the action (`None` at the end of the template).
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
        let close = close(after).ok_or_else(|| parse_error("unclosed action"))?;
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
            return Err(parse_error("nested too deeply"));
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

    /// Parses an `if`, `with` or `range` block, including its `else` branch, up to its `end`.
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
                _ => return Err(parse_error("expected {{end}}")),
            },
            Closing::Else(words) => {
                let (keyword, rest) = words
                    .split_once(char::is_whitespace)
                    .unwrap_or((&words, ""));
                if !matches!(keyword, "if" | "with") {
                    return Err(parse_error(&format!("unexpected {keyword:?} after else")));
                }
                vec![self.compound(keyword, rest, depth + 1)?]
            }
            Closing::Text => return Err(parse_error("unexpected EOF")),
        };
        Ok(match keyword {
            "range" => Node::Range(names, over, body, other),
            "with" => Node::With(names, over, body, other),
            _ => Node::If(names, over, body, other),
        })
    }
}

/// Finds the end of an action: the first `}}` outside quotes.
fn close(text: &str) -> Option<usize> {
    let mut quote = None;
    let mut escaped = false;
    for (position, char) in text.char_indices() {
        match quote {
            _ if escaped => escaped = false,
            Some('"') if char == '\\' => escaped = true,
            Some(open) if char == open => quote = None,
            Some(_) => {}
            None if matches!(char, '"' | '`') => quote = Some(char),
            None if text[position..].starts_with("}}") => return Some(position),
            None => {}
        }
    }
    None
}

fn shown(action: &str, depth: usize) -> Result<Node, String> {
    Ok(match assigned(action) {
        Some((mut names, rest)) if names.len() == 1 => {
            let (name, value) = (names.remove(0), pipeline(rest, depth)?);
            if action
                .strip_suffix(rest)
                .is_some_and(|left| left.ends_with(":="))
            {
                Node::Declare(name, value)
            } else {
                Node::Assign(name, value)
            }
        }
        Some(_) => return Err(parse_error("too many declarations in command")),
        None => Node::Show(pipeline(action, depth)?),
    })
}

/// Splits `$a := …`, `$i, $a := …` or `$a = …` into the names (without `$`) and the right side.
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
        _ => Err(parse_error("unexpected \")\"")),
    }
}

/// Parses a pipeline up to the end of the input or a closing parenthesis.
fn commands(rest: &mut &str, depth: usize) -> Result<Pipeline, String> {
    if depth > DEPTH_MAX {
        return Err(parse_error("nested too deeply"));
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
        return Err(parse_error("missing value for command"));
    }
    Ok(commands)
}

fn part(rest: &mut &str, depth: usize) -> Result<Part, String> {
    if let Some(inner) = rest.strip_prefix('(') {
        *rest = inner;
        let inner = commands(rest, depth + 1)?;
        *rest = rest
            .strip_prefix(')')
            .ok_or_else(|| parse_error("unclosed left paren"))?;
        return Ok(Part::Group(inner, fields(word(rest))?));
    }
    if rest.starts_with('"') {
        let mut escaped = false;
        let end = rest.char_indices().skip(1).find(|&(_, char)| {
            let closes = char == '"' && !escaped;
            escaped = char == '\\' && !escaped;
            closes
        });
        let (end, _) = end.ok_or_else(|| parse_error("unterminated quoted string"))?;
        let (quoted, after) = rest.split_at(end + 1);
        // Escape tabs and line feeds again: `template` unescaped them, and JSON forbids raw ones.
        let quoted = quoted.replace('\t', "\\t").replace('\n', "\\n");
        let text: String =
            serde_json::from_str(&quoted).map_err(|_| parse_error("invalid quoted string"))?;
        *rest = after;
        return Ok(Part::Is(text.into()));
    }
    if let Some(raw) = rest.strip_prefix('`') {
        let (text, after) = raw
            .split_once('`')
            .ok_or_else(|| parse_error("unterminated raw quoted string"))?;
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
        "" => {
            return Err(parse_error(&format!(
                "unexpected {:?}",
                rest.chars().next()
            )));
        }
        "true" => Part::Is(true.into()),
        "false" => Part::Is(false.into()),
        "nil" => Part::Is(Value::Null),
        _ => match word.parse::<Number>() {
            Ok(number) => Part::Is(number.into()),
            Err(_) => Part::Function(word.to_owned()),
        },
    })
}

/// Consumes input up to the next whitespace or delimiter.
fn word<'a>(rest: &mut &'a str) -> &'a str {
    let end = rest.find(|char: char| char.is_whitespace() || "|()\"`".contains(char));
    let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
    *rest = after;
    word
}

/// Parses a field path such as ".A.B". "." and "" are the empty path.
fn fields(path: &str) -> Result<Vec<String>, String> {
    if matches!(path, "" | ".") {
        return Ok(Vec::new());
    }
    let Some(path) = path.strip_prefix('.') else {
        return Err(parse_error(&format!("unexpected {path:?}")));
    };
    let fields = path.split('.');
    if fields.clone().any(str::is_empty) {
        return Err(parse_error(&format!("unexpected <.> in .{path}")));
    }
    Ok(fields.map(str::to_owned).collect())
}
