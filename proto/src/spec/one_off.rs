//! The specs of one-off tasks: `pre_start` hooks and the tasks of `swarm service run`. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::image::ImageRef;
use crate::v1::{ContainerSpec, HookStep, OneOffSpec, ServiceSpec, Task, TaskSpec};

/// Maximum number of `pre_start` hooks of a service.
pub const HOOKS_MAX: usize = 16;
/// Interval at which the client of `swarm service run` renews its task.
pub const RENEWAL: Duration = Duration::from_secs(5);

impl ServiceSpec {
    /// Returns the `pre_start` hooks.
    #[must_use]
    pub fn hooks(&self) -> &[OneOffSpec] {
        self.task.as_ref().map_or(&[], |task| &task.pre_start)
    }
}

impl Task {
    /// Whether the task is a hook or belongs to `swarm service run`.
    #[must_use]
    pub fn is_one_off(&self) -> bool {
        self.one_off.is_some()
    }

    /// Returns the hook that the task runs, if it runs one.
    #[must_use]
    pub fn hook(&self) -> Option<HookStep> {
        self.one_off.as_ref()?.hook
    }
}

impl HookStep {
    /// Returns the hook's number for display, from 1.
    #[must_use]
    pub fn number(self) -> u32 {
        self.index.saturating_add(1)
    }
}

impl OneOffSpec {
    /// Returns a service's task spec with these overrides, and without its hooks.
    #[must_use]
    pub fn applied_to(&self, service: &TaskSpec) -> TaskSpec {
        let mut task = service.clone();
        task.pre_start.clear();
        if self.privileged {
            task.host.get_or_insert_default().privileged = true;
        }
        let container = task.container.get_or_insert_default();
        if !self.image.is_empty() {
            self.replace_image(container);
        }
        let has_own_program = !self.image.is_empty() || !self.command.is_empty();
        if has_own_program {
            container.command.clone_from(&self.command);
        }
        if has_own_program || !self.args.is_empty() {
            container.args.clone_from(&self.args);
        }
        if !self.image.is_empty() || !self.user.is_empty() {
            container.user.clone_from(&self.user);
        }
        if !self.dir.is_empty() {
            container.dir.clone_from(&self.dir);
        }
        let overridden: BTreeSet<&str> = self.env.iter().map(|line| variable(line)).collect();
        container
            .env
            .retain(|line| !overridden.contains(variable(line)));
        container.secrets.retain(|file| {
            file.variable()
                .is_none_or(|name| !overridden.contains(name))
        });
        container.env.extend_from_slice(&self.env);
        task
    }

    /// Whether the hook's own image is in the same registry as `other`.
    #[must_use]
    pub fn has_registry_of(&self, other: &str) -> bool {
        let registry = |image: &str| Some(ImageRef::parse(image).ok()?.registry().to_owned());
        registry(&self.image) == registry(other)
    }

    /// Sets the image. The service's credentials are never sent to another registry.
    fn replace_image(&self, container: &mut ContainerSpec) {
        if self.pull_auth.is_some() || !self.has_registry_of(&container.image) {
            container.pull_auth.clone_from(&self.pull_auth);
        }
        container.image.clone_from(&self.image);
        container.image_restricted = self.image_restricted;
        container.image_in_cluster = self.image_in_cluster;
    }
}

fn variable(line: &str) -> &str {
    line.split_once('=').map_or(line, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secret_env::target;
    use crate::v1::{FileReference, RegistryAuth};

    fn secret(variable: &str) -> FileReference {
        FileReference {
            target: target(variable),
            ..FileReference::default()
        }
    }

    fn applied(image: &str, entrypoint: &[&str]) -> ContainerSpec {
        let service = TaskSpec {
            container: Some(ContainerSpec {
                image: "a.example/app".into(),
                command: vec!["entry".into()],
                args: vec!["serve".into()],
                env: vec!["A=1".into(), "B=1".into()],
                user: "1000".into(),
                secrets: vec![secret("C"), secret("D")],
                pull_auth: Some(RegistryAuth::default()),
                ..ContainerSpec::default()
            }),
            ..TaskSpec::default()
        };
        let hook = OneOffSpec {
            image: image.into(),
            command: entrypoint.iter().map(|word| (*word).to_owned()).collect(),
            env: vec!["A=2".into(), "C=2".into()],
            ..OneOffSpec::default()
        };
        hook.applied_to(&service).container.unwrap()
    }

    /// docker/compose#14162 asks for the entrypoint.
    #[test]
    fn a_hook_inherits_what_it_does_not_override() {
        assert_eq!(applied("", &[]).env, ["B=1", "A=2", "C=2"]);
        assert_eq!(applied("", &[]).secrets, [secret("D")]);
        assert_eq!(applied("", &[]).command, ["entry"]);
        assert_eq!(applied("", &["sh"]).command, ["sh"]);
        assert!(applied("", &["sh"]).args.is_empty());
        assert!(applied("busybox", &[]).command.is_empty());
    }

    #[test]
    fn credentials_stay_with_their_registry() {
        assert!(applied("a.example/tool", &[]).pull_auth.is_some());
        assert!(applied("b.example/tool", &[]).pull_auth.is_none());
    }

    /// The Compose specification's example runs `chown` in busybox.
    #[test]
    fn a_hook_with_an_image_runs_as_the_user_of_that_image() {
        assert_eq!(applied("", &[]).user, "1000");
        assert_eq!(applied("busybox", &[]).user, "");
    }

    #[test]
    fn new_credentials_of_a_hook_replace_no_task() {
        let [old, new] = [None, Some(RegistryAuth::default())].map(|pull_auth| TaskSpec {
            pre_start: vec![OneOffSpec {
                pull_auth,
                ..OneOffSpec::default()
            }],
            ..TaskSpec::default()
        });
        assert!(crate::replace::same_container(&old, &new));
    }
}
