//! Parses the Dockerfile instructions of `docker import --change`. Pure.

use serde_json::{Map, Value, json};

use crate::response::ApiError;

/// Builds an image configuration by applying instructions such as `ENV A=1` in order.
///
/// # Errors
/// Fails if an instruction is unknown or malformed.
pub fn config<'a>(changes: impl Iterator<Item = &'a str>) -> Result<Value, ApiError> {
    let mut config = Map::new();
    for line in changes.flat_map(str::lines).map(str::trim) {
        if !line.is_empty() {
            apply(&mut config, line)?;
        }
    }
    Ok(config.into())
}

fn apply(config: &mut Map<String, Value>, line: &str) -> Result<(), ApiError> {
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
        "CMD" => drop(config.insert("Cmd".to_owned(), command(rest))),
        "ENTRYPOINT" => drop(config.insert("Entrypoint".to_owned(), command(rest))),
        "USER" => drop(config.insert("User".to_owned(), rest.into())),
        "WORKDIR" => drop(config.insert("WorkingDir".to_owned(), rest.into())),
        "STOPSIGNAL" => drop(config.insert("StopSignal".to_owned(), rest.into())),
        "ENV" => {
            let known = config.entry("Env").or_insert_with(|| json!([]));
            let known = known.as_array_mut().ok_or_else(wrong)?;
            for (name, value) in pairs(rest).ok_or_else(wrong)? {
                let begins = format!("{name}=");
                known.retain(|one| !one.as_str().is_some_and(|one| one.starts_with(&begins)));
                known.push(format!("{name}={value}").into());
            }
        }
        "LABEL" => {
            for (name, value) in pairs(rest).ok_or_else(wrong)? {
                put(config, "Labels", name, value.into());
            }
        }
        "EXPOSE" => {
            for port in rest.split_whitespace() {
                let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
                let number: u16 = number.parse().map_err(|_| wrong())?;
                put(
                    config,
                    "ExposedPorts",
                    format!("{number}/{protocol}"),
                    json!({}),
                );
            }
        }
        "VOLUME" => {
            let paths: Vec<String> = match serde_json::from_str(rest) {
                Ok(paths) => paths,
                Err(_) => rest.split_whitespace().map(str::to_owned).collect(),
            };
            for path in paths {
                put(config, "Volumes", path, json!({}));
            }
        }
        _ => {
            return Err(ApiError::bad_request(format!(
                "{word} is not a valid change command: use CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, STOPSIGNAL, USER, VOLUME or WORKDIR"
            )));
        }
    }
    Ok(())
}

fn put(config: &mut Map<String, Value>, key: &str, name: String, value: Value) {
    let map = config.entry(key).or_insert_with(|| json!({}));
    map[name] = value;
}

/// Parses a command in exec form or shell form.
fn command(text: &str) -> Value {
    match serde_json::from_str::<Vec<String>>(text) {
        Ok(words) => words.into(),
        Err(_) => json!(["/bin/sh", "-c", text]),
    }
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
        assert_eq!(made, expected);
        for wrong in ["RUN ls", "CMD", "EXPOSE x", "ENV A", "ENV 'A=1"] {
            assert!(config([wrong].into_iter()).is_err(), "{wrong}");
        }
    }
}
