//! Templates such as `{{.Task.Slot}}` in a service's environment, hostname, mounts, secrets and
//! configs, and in log tags.
//!
//! Managers validate templates when a service is created. The node expands those in the spec for
//! each task; managers expand those in secrets and configs. The placeholders are Docker Swarm's, in
//! Go template syntax: a field, a string literal, or `index .Service.Labels "key"`.
//!
//! Every expansion has a size limit, which is checked before any memory is allocated.

mod field;
mod log_tag;
mod syntax;

use std::borrow::Cow;
use std::str::FromStr;

pub use self::field::{Field, Input, Placeholders};
pub use self::log_tag::Tagged;
pub use self::syntax::{Template, is_plain};
use self::syntax::{excerpt, quoted};
use crate::defaults::MESSAGE_MAX;
use crate::v1::{ContainerSpec, Mount};
use crate::validate::{InField as _, Invalid};

/// Maximum total size in bytes of a spec's expanded templates. Equals Linux's default limit on the
/// size of a process's environment.
pub const SPEC_MAX: usize = 2 << 20;
/// Maximum bytes that a templated secret or config expands to; it must fit into one message.
pub const FILE_MAX: usize = MESSAGE_MAX - 64;
/// Maximum total bytes of a task's templated secrets and configs.
pub const TASK_TEMPLATES_MAX: usize = 8 << 20;
/// Maximum total bytes of all of a task's secrets and configs, templated or not.
pub const TASK_FILES_MAX: usize = 32 << 20;
/// The term that error messages use for an environment entry.
const VARIABLE: &str = "environment variable";
const VOLUME_OPTION: &str = "volume option";

/// The additional placeholders of secrets and configs.
const KNOWN_IN_FILES: &str = ", env \"NAME\", secret \"TARGET\" and config \"TARGET\"";

/// Resolves a placeholder such as `env "NAME"`, given its function ("env", "secret" or "config")
/// and its argument.
type Find<'f, 'v> = &'f dyn Fn(&str, &str) -> Option<&'v [u8]>;

/// Fills in all placeholders of a container's spec.
///
/// # Errors
/// Fails on the first unknown placeholder, or if the expansion exceeds [`SPEC_MAX`].
pub fn expand(spec: &mut ContainerSpec, from: Placeholders<'_>) -> Result<(), Invalid> {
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
) -> Result<usize, Invalid> {
    let mut texts = SpecTexts {
        from,
        left: SPEC_MAX,
    };
    texts
        .fill("hostname", &mut spec.hostname)
        .in_field("hostname")?;
    let mut env_size = 0;
    for variable in &spec.env {
        env_size += texts.measure(VARIABLE, variable).in_field("env")?;
    }
    for mount in &mut spec.mounts {
        texts.fill_mount(mount).in_field("mounts")?;
    }
    Ok(env_size)
}

/// Fills in the placeholders of the environment, which [`expand_except_env`] leaves unexpanded.
///
/// # Errors
/// Fails like [`expand`].
pub fn expand_env(env: &mut [String], from: Placeholders<'_>) -> Result<(), Invalid> {
    let mut texts = SpecTexts {
        from,
        left: SPEC_MAX,
    };
    for variable in env {
        texts.fill(VARIABLE, variable).in_field("env")?;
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
    fn measure(&mut self, what: &str, text: &str) -> Result<usize, Invalid> {
        if is_plain(text) {
            return Ok(0);
        }
        let size = Template::parse(text).and_then(|template| {
            let size = template.measure(self.left, |field| self.from.value(field));
            size.ok_or_else(|| too_large("the templates of this service expand", SPEC_MAX))
        });
        // The value of a variable or of an option may be a password.
        let shown = match what {
            VARIABLE => text.split_once('=').map_or("", |(name, _)| name),
            VOLUME_OPTION => "…",
            _ => text,
        };
        let named = |error| Invalid::argument(format!("{what} {:?}: {error}", excerpt(shown)));
        size.inspect(|size| self.left -= size).map_err(named)
    }

    fn fill(&mut self, what: &str, text: &mut String) -> Result<(), Invalid> {
        if !is_plain(text) {
            let size = self.measure(what, text)?;
            *text = self.from.expand(text, size).unwrap_or_default();
        }
        Ok(())
    }

    fn fill_mount(&mut self, mount: &mut Mount) -> Result<(), Invalid> {
        self.fill("mount source", &mut mount.source)?;
        self.fill("mount target", &mut mount.target)?;
        for value in mount.volume_labels.values_mut() {
            self.fill("volume label", value)?;
        }
        for value in mount.volume_options.values_mut() {
            self.fill(VOLUME_OPTION, value)?;
        }
        Ok(())
    }
}

/// A placeholder in a secret or config.
enum FileField {
    Field(Field),
    /// "env", "secret" or "config", with its argument.
    Call(&'static str, String),
}

impl FromStr for FileField {
    type Err = String;

    fn from_str(action: &str) -> Result<Self, String> {
        for function in ["env", "secret", "config"] {
            if let Some((_, argument)) = action.split_once(' ').filter(|(it, _)| *it == function)
                && let Some(name) = quoted(argument.trim())
            {
                return Ok(Self::Call(function, name.into_owned()));
            }
        }
        let field = action.parse().map(Self::Field);
        field.map_err(|unknown| unknown + KNOWN_IN_FILES)
    }
}

impl FileField {
    fn value<'a, 'v: 'a>(&self, from: Placeholders<'a>, find: Find<'_, 'v>) -> Cow<'a, str> {
        match self {
            Self::Field(field) => from.value(field),
            Self::Call(function, name) => {
                String::from_utf8_lossy(find(function, name).unwrap_or_default())
            }
        }
    }
}

/// Fills in the placeholders of a secret or config. `find` looks up a value, given "env", "secret"
/// or "config" and a name.
///
/// # Errors
/// Fails if a placeholder is unknown or has no value, or if the result exceeds [`FILE_MAX`].
pub fn fill(text: &str, from: Placeholders<'_>, find: Find<'_, '_>) -> Result<String, String> {
    let template = Template::<FileField>::parse(text)?;
    let filled = template.expand(FILE_MAX, |field| field.value(from, find));
    let filled = filled.ok_or_else(|| too_large("the template expands", FILE_MAX))?;
    for field in template.placeholders() {
        if let FileField::Call(function, name) = field
            && find(function, name).is_none()
        {
            return Err(format!("the service has no {function} {:?}", excerpt(name)));
        }
    }
    Ok(filled)
}

/// Returns the length of what [`fill`] would return, without building it. A missing value counts
/// as empty.
///
/// # Errors
/// Fails if a placeholder is unknown, or if the length exceeds [`FILE_MAX`].
pub fn measure(text: &str, from: Placeholders<'_>, find: Find<'_, '_>) -> Result<usize, String> {
    let template = Template::<FileField>::parse(text)?;
    let size = template.measure(FILE_MAX, |field| field.value(from, find));
    size.ok_or_else(|| too_large("the template expands", FILE_MAX))
}

/// Validates the placeholders of a secret or config.
///
/// # Errors
/// Fails with a message that names the first invalid placeholder.
pub fn check(text: &str) -> Result<(), String> {
    Template::<FileField>::parse(text).map(drop)
}

fn too_large(what: &str, limit: usize) -> String {
    let limit = limit.div_ceil(1 << 20);
    format!("{what} to more than {limit} MiB: use fewer placeholders, or smaller values")
}

#[cfg(test)]
mod tests;
