//! Templates such as `{{.Task.Slot}}` in a service's environment, hostname, mounts, secrets and
//! configs.
//!
//! Managers validate templates when a service is created. The node expands those in the spec for
//! each task; managers expand those in secrets and configs. The placeholders are Docker Swarm's, in
//! Go template syntax: a field, a string literal, or `index .Service.Labels "key"`.
//!
//! Every expansion has a size limit, which is checked before any memory is allocated.

use std::borrow::Cow;
use std::str::Chars;

use crate::defaults::MESSAGE_MAX;
use crate::names::task_name;
use crate::v1::{Annotations, ContainerSpec, NodeDescription, Platform, Task};

/// Maximum total size in bytes of a spec's expanded templates. Equals Linux's default limit on the
/// size of a process's environment.
pub const SPEC_MAX: usize = 2 << 20;
/// Maximum bytes that a templated secret or config expands to; it must fit into one message.
pub const FILE_MAX: usize = MESSAGE_MAX - 64;
/// Maximum total bytes of a task's templated secrets and configs.
pub const TASK_TEMPLATES_MAX: usize = 8 << 20;
/// Maximum total bytes of all of a task's secrets and configs, templated or not.
pub const TASK_FILES_MAX: usize = 32 << 20;
/// Maximum characters of the user's text that an error quotes.
const EXCERPT_MAX: usize = 100;
/// The term that error messages use for an environment entry.
const VARIABLE: &str = "environment variable";

/// The valid placeholders, for error messages.
const KNOWN: &str = ".Service.ID, .Service.Name, .Service.Labels, .Node.ID, .Node.Hostname, \
                     .Node.Platform, .Node.Platform.Architecture, .Node.Platform.OS, .Task.ID, .Task.Name and .Task.Slot";

/// The additional placeholders of secrets and configs.
const KNOWN_IN_FILES: &str = ", env \"NAME\", secret \"TARGET\" and config \"TARGET\"";

/// Resolves a placeholder such as `env "NAME"`, given its function ("env", "secret" or "config")
/// and its argument.
type Find<'f, 'v> = &'f dyn Fn(&str, &str) -> Option<&'v [u8]>;

/// The source of placeholder values.
#[derive(Clone, Copy, Debug)]
pub struct Placeholders<'a> {
    /// The task.
    pub task: &'a Task,
    /// ID of its node.
    pub node_id: &'a str,
    /// The description of that node.
    pub node: &'a NodeDescription,
}

/// A stand-in for a task and its node, to check a service that has no tasks yet. No value is
/// empty, since none is in a real task.
#[derive(Debug)]
pub struct Sample {
    task: Task,
    node: NodeDescription,
}

impl Sample {
    /// Creates a sample for a service with this name and these labels.
    #[must_use]
    pub fn of(service: &Annotations) -> Self {
        Self {
            task: Task {
                id: "task".to_owned(),
                slot: 1,
                service_id: "service".to_owned(),
                service_annotations: Some(service.clone().into()),
                ..Task::default()
            },
            node: NodeDescription {
                hostname: "host".to_owned(),
                platform: Some(Platform {
                    architecture: "arch".to_owned(),
                    os: "os".to_owned(),
                }),
                ..NodeDescription::default()
            },
        }
    }

    /// Returns the sample's placeholder values.
    #[must_use]
    pub fn placeholders(&self) -> Placeholders<'_> {
        Placeholders {
            task: &self.task,
            node_id: "node",
            node: &self.node,
        }
    }
}

/// Fills in all placeholders of a container's spec.
///
/// # Errors
/// Fails on the first unknown placeholder, or if the expansion exceeds [`SPEC_MAX`].
pub fn expand(spec: &mut ContainerSpec, from: Placeholders<'_>) -> Result<(), String> {
    expand_except_env(spec, from)?;
    expand_env(&mut spec.env, from)
}

/// Like [`expand`], but leaves the environment unexpanded. Returns the total size in bytes that the
/// templated environment variables would have after expansion.
///
/// # Errors
/// Fails like [`expand`].
pub fn expand_except_env(
    spec: &mut ContainerSpec,
    from: Placeholders<'_>,
) -> Result<usize, String> {
    let mut texts = SpecTexts {
        from,
        left: SPEC_MAX,
    };
    texts.fill("hostname", &mut spec.hostname)?;
    let mut env_size = 0;
    for variable in &spec.env {
        env_size += texts.measure(VARIABLE, variable)?;
    }
    for mount in &mut spec.mounts {
        texts.fill("mount source", &mut mount.source)?;
        texts.fill("mount target", &mut mount.target)?;
        for value in mount.volume_labels.values_mut() {
            texts.fill("volume label", value)?;
        }
        for value in mount.volume_options.values_mut() {
            texts.fill("volume option", value)?;
        }
    }
    Ok(env_size)
}

/// Fills in the placeholders of the environment, which [`expand_except_env`] leaves unexpanded.
///
/// # Errors
/// Fails like [`expand`].
pub fn expand_env(env: &mut [String], from: Placeholders<'_>) -> Result<(), String> {
    let mut texts = SpecTexts {
        from,
        left: SPEC_MAX,
    };
    for variable in env {
        texts.fill(VARIABLE, variable)?;
    }
    Ok(())
}

/// Expands the strings of one spec under a shared size limit. Strings without placeholders do not
/// count toward the limit.
struct SpecTexts<'a> {
    from: Placeholders<'a>,
    left: usize,
}

impl SpecTexts<'_> {
    /// Returns the expanded size of `text`, and charges it against the spec's size limit.
    fn measure(&mut self, what: &str, text: &str) -> Result<usize, String> {
        if !text.contains("{{") {
            return Ok(0);
        }
        let template = Template {
            text,
            from: self.from,
            find: None,
        };
        let size = template.measure(self.left);
        let size = size.map_err(|error| format!("{what} {:?}: {error}", excerpt(text)))?;
        self.left -= size;
        Ok(size)
    }

    fn fill(&mut self, what: &str, text: &mut String) -> Result<(), String> {
        if text.contains("{{") {
            let size = self.measure(what, text)?;
            let template = Template {
                text,
                from: self.from,
                find: None,
            };
            *text = template.build(size)?;
        }
        Ok(())
    }
}

/// Fills in the placeholders of a secret or config. `find` looks up a value, given "env", "secret"
/// or "config" and a name.
///
/// # Errors
/// Fails if a placeholder is unknown or has no value, or if the result exceeds [`FILE_MAX`].
pub fn fill(text: &str, from: Placeholders<'_>, find: Find<'_, '_>) -> Result<String, String> {
    let find = Some(find);
    let template = Template { text, from, find };
    template.build(template.measure(FILE_MAX)?)
}

/// Returns the length of what [`fill`] would return, without building it.
///
/// # Errors
/// Fails like [`fill`].
pub fn measure(text: &str, from: Placeholders<'_>, find: Find<'_, '_>) -> Result<usize, String> {
    let find = Some(find);
    Template { text, from, find }.measure(FILE_MAX)
}

/// Validates the placeholders of a secret or config.
///
/// # Errors
/// Fails with a message that names the first invalid placeholder.
pub fn check(text: &str) -> Result<(), String> {
    let sample = Sample::of(&Annotations::default());
    measure(text, sample.placeholders(), &|_, _| Some(&[][..])).map(drop)
}

/// A callback that receives the expanded text piece by piece. Returning an error stops expansion.
type Sink<'a> = &'a mut dyn FnMut(&str) -> Result<(), String>;

struct Template<'a, 'v> {
    text: &'a str,
    from: Placeholders<'a>,
    /// Looks up `env`, `secret` and `config` placeholders; `None` when expanding a spec.
    find: Option<Find<'a, 'v>>,
}

impl Template<'_, '_> {
    fn measure(&self, budget: usize) -> Result<usize, String> {
        let mut size = 0;
        self.render(&mut |piece| {
            size += piece.len();
            match size <= budget {
                true => Ok(()),
                false => Err(self.too_large()),
            }
        })?;
        Ok(size)
    }

    fn too_large(&self) -> String {
        let (what, limit) = match self.find {
            Some(_) => ("the template expands", FILE_MAX),
            None => ("the templates of this service expand", SPEC_MAX),
        };
        let limit = limit.div_ceil(1 << 20);
        format!("{what} to more than {limit} MiB: use fewer placeholders, or smaller values")
    }

    /// Builds the expansion; `size` is the result of [`Self::measure`].
    fn build(&self, size: usize) -> Result<String, String> {
        let mut out = String::with_capacity(size);
        self.render(&mut |piece| {
            out.push_str(piece);
            Ok(())
        })?;
        Ok(out)
    }

    fn render(&self, out: Sink<'_>) -> Result<(), String> {
        let mut rest = self.text;
        while let Some((before, action)) = rest.split_once("{{") {
            let (action, after) = split_action(action)
                .ok_or("a placeholder that begins with {{ has no closing }}")?;
            // "{{- x -}}" trims the surrounding whitespace.
            let trimmed = action.strip_prefix("- ");
            out(match trimmed {
                Some(_) => before.trim_end(),
                None => before,
            })?;
            let action = trimmed.unwrap_or(action);
            let trims_after = action.strip_suffix(" -");
            self.value(trims_after.unwrap_or(action).trim(), out)?;
            rest = match trims_after {
                Some(_) => after.trim_start(),
                None => after,
            };
        }
        out(rest)
    }

    fn value(&self, action: &str, out: Sink<'_>) -> Result<(), String> {
        let unknown = || {
            let more = self.find.map_or("", |_| KNOWN_IN_FILES);
            let action = excerpt(action);
            format!("{{{{{action}}}}} is not known; supported placeholders are {KNOWN}{more}")
        };
        if let Some(text) = quoted(action) {
            return out(&text);
        }
        if let (Some(find), Some((what @ ("env" | "secret" | "config"), name))) =
            (self.find, action.split_once(' '))
        {
            let name = quoted(name.trim()).ok_or_else(unknown)?;
            let missing = || format!("the service has no {what} {:?}", excerpt(&name));
            let found = find(what, &name).ok_or_else(missing)?;
            return out(&String::from_utf8_lossy(found));
        }
        let Placeholders {
            task,
            node_id,
            node,
        } = self.from;
        let service = task.service_annotations.as_deref();
        let label = |key: &str| {
            let found = service.and_then(|service| service.labels.get(key));
            found.map_or("", String::as_str)
        };
        if let Some(key) = action.strip_prefix("index .Service.Labels ") {
            let key = quoted(key.trim()).ok_or_else(unknown)?;
            return out(label(&key));
        }
        if let Some(key) = action.strip_prefix(".Service.Labels.") {
            let plain = !key.is_empty() && key.chars().all(|c| c.is_alphanumeric() || c == '_');
            return match plain {
                true => out(label(key)),
                false => Err(unknown()),
            };
        }
        let platform = node.platform.as_ref();
        let architecture = platform.map_or("", |known| known.architecture.as_str());
        let os = platform.map_or("", |known| known.os.as_str());
        match action {
            ".Service.ID" => out(&task.service_id),
            ".Service.Name" => out(service.map_or("", |service| &service.name)),
            ".Service.Labels" => {
                out("map[")?;
                for (place, (key, value)) in service.iter().flat_map(|s| &s.labels).enumerate() {
                    let space = if place == 0 { "" } else { " " };
                    for piece in [space, key.as_str(), ":", value.as_str()] {
                        out(piece)?;
                    }
                }
                out("]")
            }
            ".Node.ID" => out(node_id),
            ".Node.Hostname" => out(&node.hostname),
            // Format the platform as Go prints a struct: "{x86_64 linux}".
            ".Node.Platform" => {
                for piece in ["{", architecture, " ", os] {
                    out(piece)?;
                }
                out("}")
            }
            ".Node.Platform.Architecture" => out(architecture),
            ".Node.Platform.OS" => out(os),
            ".Task.ID" => out(&task.id),
            ".Task.Name" => out(&task_name(task)),
            // A global service's tasks have no slot number; use the node ID.
            ".Task.Slot" if task.slot == 0 => out(node_id),
            ".Task.Slot" => out(&task.slot.to_string()),
            _ => Err(unknown()),
        }
    }
}

fn excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// Splits `text` at the first `}}` outside a string literal.
fn split_action(text: &str) -> Option<(&str, &str)> {
    let mut quote = None;
    let mut bytes = text.bytes().enumerate();
    while let Some((index, byte)) = bytes.next() {
        match (quote, byte) {
            (Some(b'"'), b'\\') => {
                bytes.next();
            }
            (Some(open), _) if byte == open => quote = None,
            (None, b'"' | b'`') => quote = Some(byte),
            (None, b'}') if text[index..].starts_with("}}") => {
                return Some((&text[..index], &text[index + 2..]));
            }
            _ => {}
        }
    }
    None
}

/// Returns the value of a Go string literal, in double quotes or backticks. The value is never
/// longer than `text`.
fn quoted(text: &str) -> Option<Cow<'_, str>> {
    if let Some(raw) = text.strip_prefix('`') {
        let raw = raw.strip_suffix('`').filter(|raw| !raw.contains('`'))?;
        // Go drops carriage returns from raw strings.
        return Some(Cow::Owned(raw.replace('\r', "")));
    }
    let inner = text.strip_prefix('"')?.strip_suffix('"')?;
    if !inner.contains(['"', '\\']) {
        return Some(Cow::Borrowed(inner));
    }
    let mut value = String::with_capacity(inner.len());
    let mut chars = inner.chars();
    while let Some(next) = chars.next() {
        value.push(match next {
            '"' => return None,
            '\\' => unescape(&mut chars)?,
            other => other,
        });
    }
    Some(Cow::Owned(value))
}

/// Decodes the Go escape sequence that follows a backslash. Refuses byte escapes above 127: the
/// result must be UTF-8.
fn unescape(chars: &mut Chars<'_>) -> Option<char> {
    match chars.next()? {
        'a' => Some('\x07'),
        'b' => Some('\x08'),
        'f' => Some('\x0c'),
        'n' => Some('\n'),
        'r' => Some('\r'),
        't' => Some('\t'),
        'v' => Some('\x0b'),
        same @ ('"' | '\\') => Some(same),
        'x' => char::from_u32(digits(chars, 2, 16)?).filter(char::is_ascii),
        'u' => char::from_u32(digits(chars, 4, 16)?),
        'U' => char::from_u32(digits(chars, 8, 16)?),
        '0' => char::from_u32(digits(chars, 2, 8)?),
        '1' => char::from_u32(0o100 + digits(chars, 2, 8)?),
        _ => None,
    }
}

/// Reads a number of exactly `count` digits, at most 8.
fn digits(chars: &mut Chars<'_>, count: usize, radix: u32) -> Option<u32> {
    let mut number = 0;
    for _ in 0..count {
        number = number * radix + chars.next()?.to_digit(radix)?;
    }
    Some(number)
}

#[cfg(test)]
mod tests;
