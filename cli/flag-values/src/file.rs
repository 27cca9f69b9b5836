//! Parses `--secret` and `--config`.

use swarm_proto::secret_env;
use swarm_proto::v1::FileReference;

use super::csv;

/// Parses "password", "source=password,target=/etc/key,uid=1000,gid=1000,mode=0400",
/// "source=password,env=KEY", or Podman's "password,type=env,target=KEY".
pub fn file_reference(text: &str) -> Result<FileReference, String> {
    let mut file = FileReference::default();
    if !text.contains(['=', ',']) {
        text.clone_into(&mut file.id);
    } else {
        let mut fields = csv::fields(text)?;
        if fields.iter().any(|field| field.starts_with("type=")) && !fields[0].contains('=') {
            file.id = fields.remove(0);
        }
        let (mut kind, mut variable) = (None, None);
        for field in &fields {
            let (key, value) = field
                .split_once('=')
                .ok_or_else(|| format!("invalid field '{field}' must be a key=value pair"))?;
            let number = || {
                value.parse().map_err(|_| {
                    format!(
                        "invalid {key} {value:?} in {text:?}: expected a number, e.g. {key}=1000"
                    )
                })
            };
            match key.to_lowercase().as_str() {
                "source" | "src" => value.clone_into(&mut file.id),
                "target" => value.clone_into(&mut file.target),
                "env" => variable = Some(value),
                "type" => kind = Some(value),
                "uid" => file.uid = number()?,
                "gid" => file.gid = number()?,
                "mode" => {
                    let mode = u32::from_str_radix(value, 8);
                    let mode = mode.map_err(|_| {
                        format!(
                            "invalid mode {value:?} in {text:?}: expected an octal number, e.g. mode=0400"
                        )
                    })?;
                    file.mode = Some(mode);
                }
                _ => {
                    return Err(format!(
                        "invalid field {key:?} in {text:?}: valid fields are source, target, uid, gid and mode, and for a secret env and type"
                    ));
                }
            }
        }
        file.target =
            target(&file, kind, variable).map_err(|rule| format!("invalid {text:?}: {rule}"))?;
    }
    if file.id.is_empty() {
        Err(format!("source is required in {text:?}"))
    } else {
        Ok(file)
    }
}

/// Returns the target of `file` for the values of the fields `type` and `env`.
fn target(
    file: &FileReference,
    kind: Option<&str>,
    variable: Option<&str>,
) -> Result<String, &'static str> {
    match (kind, variable, file.target.as_str()) {
        (None | Some("mount"), None, path) => Ok(path.to_owned()),
        (Some("env"), None, "") => Ok(secret_env::target(&file.id)),
        (Some("env"), None, name) | (None | Some("env"), Some(name), "") => {
            Ok(secret_env::target(name))
        }
        (None | Some("env" | "mount"), Some(_), _) => Err(
            "env cannot be combined with target or type=mount; repeat the flag to get a variable and a file",
        ),
        _ => Err("type must be mount or env"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_is_named_by_env_or_as_in_podman() {
        for (text, variable) in [
            ("source=key,env=A", Some("A")),
            ("target=A,type=env,source=key", Some("A")),
            ("key,type=env,target=A", Some("A")),
            ("key,type=env", Some("key")),
            ("key,type=mount,target=A", None),
        ] {
            let file = file_reference(text).unwrap();
            assert_eq!((file.id.as_str(), file.variable()), ("key", variable));
        }
        for (text, reason) in [
            ("source=key,env=A,target=b", "combined"),
            ("source=key,env=A,type=mount", "combined"),
            ("key,type=file", "mount or env"),
            ("env=A", "source is required"),
        ] {
            assert!(file_reference(text).unwrap_err().contains(reason), "{text}");
        }
    }
}
