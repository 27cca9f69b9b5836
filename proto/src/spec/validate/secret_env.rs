//! Validates the references to secrets that become environment variables.

use std::collections::HashSet;

use super::{InField as _, Invalid, text};
use crate::defaults::FILE_MODE;
use crate::secret_env::NAME_MAX;
use crate::v1::{ContainerSpec, FileReference};

/// Checks that only secrets become variables, and that nothing else in the spec sets those.
pub(super) fn variables(container: &ContainerSpec) -> Result<(), Invalid> {
    if let Some(name) = container.configs.iter().find_map(FileReference::variable) {
        let message = format!(
            "a config cannot set the variable {}: use a secret or --env",
            text::quoted(name)
        );
        return Err(Invalid::argument(message).in_field("configs"));
    }
    let mut names = HashSet::new();
    for file in &container.secrets {
        let Some(name) = file.variable() else {
            continue;
        };
        variable(name, file).in_field("secrets")?;
        if !names.insert(name) {
            let message = format!("two secrets set the variable {name}: remove one of them");
            return Err(Invalid::argument(message).in_field("secrets"));
        }
    }
    let mut plain = container.env.iter().filter_map(|one| one.split('=').next());
    if let Some(name) = plain.find(|name| names.contains(name)) {
        let message = format!(
            "both a secret and the service's environment set the variable {name}: remove one of them"
        );
        return Err(Invalid::argument(message).in_field("secrets"));
    }
    Ok(())
}

fn variable(name: &str, file: &FileReference) -> Result<(), Invalid> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    if name.is_empty() || name.len() > NAME_MAX || !name.bytes().all(is_allowed) {
        return Err(Invalid::argument(format!(
            "invalid variable name {} for a secret: use 1 to {NAME_MAX} letters, digits, '_', '.' and '-'",
            text::quoted(name)
        )));
    }
    // Docker's clients always send the defaults.
    if (file.uid, file.gid, file.mode.unwrap_or(FILE_MODE)) != (0, 0, FILE_MODE) {
        return Err(Invalid::argument(format!(
            "the variable {name} cannot have a uid, gid or mode: remove them, or mount the secret as a file"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secret_env::target;

    #[test]
    fn a_variable_has_a_valid_name_one_source_and_no_file_options() {
        let secret = |name: &str, mode| FileReference {
            target: target(name),
            mode,
            ..FileReference::default()
        };
        let valid = ContainerSpec {
            env: vec!["SET=KEY".to_owned(), "UNSET".to_owned()],
            secrets: vec![secret("KEY", None), secret("db.key-2", Some(FILE_MODE))],
            ..ContainerSpec::default()
        };
        assert_eq!(variables(&valid), Ok(()));
        for (added, reason) in [
            (secret("", None), "invalid variable name"),
            (secret("A=b", None), "invalid variable name"),
            (secret(&"A".repeat(256), None), "invalid variable name"),
            (secret("A", Some(0o400)), "mode"),
            (secret("KEY", None), "two secrets"),
            (secret("SET", None), "both"),
            (secret("UNSET", None), "both"),
        ] {
            let mut container = valid.clone();
            container.secrets.push(added);
            let error = variables(&container).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        let configs = vec![secret("A", None)];
        assert!(variables(&ContainerSpec { configs, ..valid }).is_err());
    }
}
