//! Parses the Dockerfile instructions of `docker import --change`. Pure.

use swarm_docker_api::engine::config::{Config, key_set};

use crate::response::ApiError;

/// Builds an image configuration by applying instructions such as `ENV A=1` in order.
///
/// # Errors
/// Fails if an instruction is unknown or malformed.
pub fn config<'a>(changes: impl Iterator<Item = &'a str>) -> Result<Config, ApiError> {
    let mut config = Config::default();
    for line in changes.flat_map(str::lines).map(str::trim) {
        if !line.is_empty() {
            apply(&mut config, line)?;
        }
    }
    Ok(config)
}

fn apply(config: &mut Config, line: &str) -> Result<(), ApiError> {
    let (word, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    let rest = rest.trim();
    let wrong = || {
        ApiError::bad_request(format!(
            "invalid instruction {line:?}: see the Dockerfile reference"
        ))
    };
    if rest.is_empty() {
        return Err(wrong());
    }
    match word.to_ascii_uppercase().as_str() {
        "CMD" => config.cmd = Some(command(rest)),
        "ENTRYPOINT" => config.entrypoint = Some(command(rest)),
        "USER" => rest.clone_into(&mut config.user),
        "WORKDIR" => rest.clone_into(&mut config.working_dir),
        "STOPSIGNAL" => rest.clone_into(&mut config.stop_signal),
        "ENV" => {
            let env = config.env.get_or_insert_default();
            for (name, value) in pairs(rest).ok_or_else(wrong)? {
                let prefix = format!("{name}=");
                env.retain(|variable| !variable.starts_with(&prefix));
                env.push(prefix + &value);
            }
        }
        "LABEL" => config
            .labels
            .get_or_insert_default()
            .extend(pairs(rest).ok_or_else(wrong)?),
        "EXPOSE" => {
            for port in rest.split_whitespace() {
                let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
                let number: u16 = number.parse().map_err(|_| wrong())?;
                let port = key_set([format!("{number}/{protocol}")]);
                config.exposed_ports.get_or_insert_default().extend(port);
            }
        }
        "VOLUME" => {
            let paths: Vec<String> = match serde_json::from_str(rest) {
                Ok(paths) => paths,
                Err(_) => rest.split_whitespace().map(str::to_owned).collect(),
            };
            config
                .volumes
                .get_or_insert_default()
                .extend(key_set(paths));
        }
        _ => {
            return Err(ApiError::bad_request(format!(
                "{word} is not a valid change command: use CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, STOPSIGNAL, USER, VOLUME or WORKDIR"
            )));
        }
    }
    Ok(())
}

/// Parses a command in exec form or shell form.
fn command(text: &str) -> Vec<String> {
    let shell_form = |_| ["/bin/sh", "-c", text].map(str::to_owned).to_vec();
    serde_json::from_str(text).unwrap_or_else(shell_form)
}

/// Parses key-value pairs in the form "A=1 B='2 3'" or "A 1 2".
fn pairs(text: &str) -> Option<Vec<(String, String)>> {
    let words = shlex::split(text)?;
    if !words.first()?.contains('=') {
        let (name, value) = text.split_once(char::is_whitespace)?;
        return Some(vec![(name.to_owned(), value.trim().to_owned())]);
    }
    let pair = |word: String| {
        let pair = word.split_once('=');
        pair.map(|(name, value)| (name.to_owned(), value.to_owned()))
    };
    words.into_iter().map(pair).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use swarm_docker_api::serialize::non_default_fields;

    use super::*;

    #[test]
    fn instructions_build_an_image_configuration() {
        let lines = [
            "CMD [\"nginx\", \"-g\"]",
            "entrypoint run it",
            "ENV A=1 B='2 3'",
            "ENV A 4 5",
            "EXPOSE 80 53/udp",
            "LABEL a.b=\"c\"",
            "USER www",
            "VOLUME /data /more",
        ];
        let made = config(lines.into_iter()).unwrap();
        let expected = json!({
            "Cmd": ["nginx", "-g"],
            "Entrypoint": ["/bin/sh", "-c", "run it"],
            "Env": ["B=2 3", "A=4 5"],
            "ExposedPorts": {"80/tcp": {}, "53/udp": {}},
            "Labels": {"a.b": "c"},
            "User": "www",
            "Volumes": {"/data": {}, "/more": {}},
        });
        assert_eq!(non_default_fields(&made), expected);
        for wrong in ["RUN ls", "CMD", "EXPOSE x", "ENV A", "ENV 'A=1"] {
            assert!(config([wrong].into_iter()).is_err(), "{wrong}");
        }
    }
}
