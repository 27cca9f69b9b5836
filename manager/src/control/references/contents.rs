//! Expands a task's secrets and configs within the size limits of [`swarm_proto::template`].
//! Performs no I/O.

use std::borrow::Cow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

use swarm_proto::names::file_path;
use swarm_proto::secret_env;
use swarm_proto::template::{self, Placeholders, TASK_FILES_MAX, TASK_TEMPLATES_MAX};
use swarm_proto::v1::{ContainerSpec, FileReference, FileSpec, ObjectKind};

/// The secrets and configs of one task.
pub(in crate::control) struct Contents<'a> {
    place: Placeholders<'a>,
    files: Vec<(ObjectKind, &'a FileReference, &'a FileSpec)>,
    /// The results of the template calls `env "NAME"`, `secret "TARGET"` and `config "TARGET"`,
    /// keyed by function name and then by argument.
    values: HashMap<&'static str, HashMap<Cow<'a, str>, &'a [u8]>>,
}

impl<'a> Contents<'a> {
    /// Collects a task's secrets and configs. The templates in `container` must already be
    /// expanded. `lookup` finds a secret or config by its ID.
    pub fn new<'s: 'a>(
        container: &'a ContainerSpec,
        place: Placeholders<'a>,
        lookup: impl Fn(ObjectKind, &str) -> Option<&'s FileSpec>,
    ) -> Self {
        let secrets = container
            .secrets
            .iter()
            .map(|file| (ObjectKind::Secret, file));
        let configs = container
            .configs
            .iter()
            .map(|file| (ObjectKind::Config, file));
        let files: Vec<(ObjectKind, &'a FileReference, &'a FileSpec)> = secrets
            .chain(configs)
            .filter_map(|(kind, file)| Some((kind, file, lookup(kind, &file.id)?)))
            .collect();
        let mut values: HashMap<&'static str, HashMap<Cow<'a, str>, &'a [u8]>> = HashMap::new();
        let env = values.entry("env").or_default();
        for (name, value) in container.env.iter().filter_map(|one| one.split_once('=')) {
            env.entry(name.into()).or_insert(value.as_bytes());
        }
        for &(kind, file, spec) in &files {
            let by_name = values.entry(kind.word()).or_default();
            let target = file.variable().unwrap_or(&file.target);
            for name in [target.into(), file_path(kind, file).into()] {
                by_name.entry(name).or_insert(&spec.data[..]);
            }
        }
        Self {
            place,
            files,
            values,
        }
    }

    fn find(&self, function: &str, name: &str) -> Option<&'a [u8]> {
        let found = self.values.get(function)?.get(name).copied();
        found.or((function == "env").then_some(&[][..]))
    }

    /// Expands one template.
    ///
    /// # Errors
    /// Fails if the template is malformed, references a file that the task lacks, or is too large.
    pub fn expand(&self, spec: &FileSpec) -> Result<String, String> {
        template::fill(text_of(spec)?, self.place, &|function, name| {
            self.find(function, name)
        })
    }

    /// Checks the sizes of all files, and the values of secret variables. Returns the number of
    /// bytes processed.
    ///
    /// # Errors
    /// Fails if the task cannot get one of them; the message names it.
    pub fn check(&self) -> Result<usize, String> {
        Ok(self.check_sizes()? + self.check_variables()?)
    }

    /// Checks that the environment can hold the secret variables, and returns their total size.
    fn check_variables(&self) -> Result<usize, String> {
        let mut all = 0;
        for (_, file, spec) in &self.files {
            let Some(name) = file.variable() else {
                continue;
            };
            let named = |reason: String| format!("secret {}: {reason}", file.name);
            let data = if spec.template_driver.is_empty() {
                spec.data.clone()
            } else {
                self.expand(spec).map_err(named)?.into()
            };
            all += secret_env::value(name, &data).map_err(named)?.len();
            if all > secret_env::TASK_MAX {
                return Err(named(format!(
                    "the secret variables of one task add up to more than {} MiB: mount some secrets as files",
                    secret_env::TASK_MAX >> 20
                )));
            }
        }
        Ok(all)
    }

    /// Checks the size of each file and the total size, without expanding any template. Returns the
    /// number of template bytes measured; a file that is mounted several times is measured once.
    fn check_sizes(&self) -> Result<usize, String> {
        let (mut templates, mut all) = (0, 0);
        let mut measured: HashMap<(ObjectKind, &str), usize> = HashMap::new();
        // A missing file is reported when its template is expanded.
        let find = |function: &str, name: &str| self.find(function, name);
        for (kind, file, spec) in &self.files {
            let named = |reason: String| format!("{} {}: {reason}", kind.word(), file.name);
            let mut size = spec.data.len();
            if !spec.template_driver.is_empty() {
                size = match measured.entry((*kind, file.id.as_str())) {
                    Entry::Occupied(known) => *known.get(),
                    Entry::Vacant(new) => {
                        let text = text_of(spec).map_err(named)?;
                        let expanded = template::measure(text, self.place, &find).map_err(named)?;
                        // Count at least the template's own size: parsing it takes time even if it
                        // expands to nothing.
                        *new.insert(size.max(expanded))
                    }
                };
                templates += size;
            }
            all += size;
            let (what, limit) = if templates > TASK_TEMPLATES_MAX {
                ("templated secrets and configs", TASK_TEMPLATES_MAX)
            } else if all > TASK_FILES_MAX {
                ("secrets and configs", TASK_FILES_MAX)
            } else {
                continue;
            };
            return Err(named(format!(
                "the {what} of one task add up to more than {} MiB: use fewer or smaller ones, or put the data in a volume",
                limit >> 20
            )));
        }
        Ok(measured.values().sum())
    }
}

fn text_of(spec: &FileSpec) -> Result<&str, String> {
    std::str::from_utf8(&spec.data).map_err(|_| "a template must be text (valid UTF-8)".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a task that gets one templated secret as `count` variables.
    fn check(template: &str, count: usize) -> Result<usize, String> {
        let spec = FileSpec {
            data: template.to_owned().into(),
            template_driver: "golang".to_owned(),
            ..FileSpec::default()
        };
        let secrets = (0..count).map(|number| FileReference {
            target: secret_env::target(&format!("V{number}")),
            ..FileReference::default()
        });
        let container = ContainerSpec {
            env: vec![format!("A={}", "x".repeat(64 << 10))],
            secrets: secrets.collect(),
            ..ContainerSpec::default()
        };
        Contents::new(&container, Placeholders::sample(None), |_, _| Some(&spec)).check()
    }

    #[test]
    fn variables_are_limited_singly_and_together_after_expansion() {
        let template = r#"{{env "A"}}"#;
        check(template, 16).unwrap();
        assert!(check(template, 17).unwrap_err().contains("1 MiB"));
        let error = check(&template.repeat(2), 1).unwrap_err();
        assert!(error.contains("127 KiB"), "{error}");
    }
}
