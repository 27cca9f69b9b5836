//! Registry credentials as the `docker` command finds them: through the credential helpers that the
//! user's `config.json` names, or in that file.

pub mod store;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use base64::Engine as _;
use serde_json::Value;
use swarm_proto::credential_helper;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::RegistryAuth;

use crate::output;

/// Returns the credentials for an image's registry, if the user has logged in to it.
pub fn for_image(image: &str) -> Result<Option<RegistryAuth>, String> {
    for_server(&registry(image))
}

/// Like [`for_image`], for `--with-registry-auth`. Otherwise a `DOCKER_CONFIG` that does not exist is
/// the usual way to ask for no credentials.
pub fn for_nodes(image: &str) -> Result<Option<RegistryAuth>, String> {
    if let Some(directory) = named_directory()
        && let Err(error) = directory.metadata()
    {
        return Err(format!(
            "cannot read DOCKER_CONFIG {}: {error}; correct it, or omit --with-registry-auth",
            directory.display()
        ));
    }
    for_image(image)
}

/// Like [`for_image`], for a query that the user has not asked for, and whose failure the caller handles.
pub fn for_query(image: &str) -> Option<RegistryAuth> {
    for_image(image).unwrap_or_else(|why| {
        output::warn_once(&why);
        None
    })
}

/// Returns the stored credentials for a [`server`].
pub fn for_server(server: &str) -> Result<Option<RegistryAuth>, String> {
    let config = config()?;
    if let Some(name) = helper(&config, server) {
        let output = run_helper(name, "get", server).map_err(|error| error.to_string());
        let found = output.and_then(|output| credential_helper::parse(&output));
        let found = found.map_err(|reason| {
            format!("cannot get the credentials for {server} from docker-credential-{name}: {reason}; repair that helper, or remove it from Docker's config.json")
        })?;
        if found.is_some() {
            return Ok(found);
        }
    }
    find(&config, server)
}

/// Returns the hosts of the registries that the user has logged in to.
pub fn registries() -> Result<Vec<String>, String> {
    let config = config()?;
    let servers = config["auths"].as_object().into_iter().flatten();
    Ok(servers.map(|(name, _)| host(name).to_owned()).collect())
}

/// Returns the content of `config.json`, or `null` if there is none.
fn config() -> Result<Value, String> {
    let Some(path) = config_path() else {
        return Ok(Value::Null);
    };
    read_config(&path).map_err(|why| {
        format!(
            "cannot read the credentials in {}: {why}; correct or delete the file",
            path.display()
        )
    })
}

fn named_directory() -> Option<PathBuf> {
    let named = std::env::var_os("DOCKER_CONFIG").filter(|path| !path.is_empty());
    named.map(PathBuf::from)
}

fn config_path() -> Option<PathBuf> {
    let directory = match named_directory() {
        Some(directory) => directory,
        None => swarm_flag_values::home_dir()?.join(".docker"),
    };
    Some(directory.join("config.json"))
}

/// Parses `config.json`. Returns `null` if it is missing or empty.
fn read_config(path: &Path) -> Result<Value, String> {
    let text = swarm_flag_values::optional_text_file(path)?.unwrap_or_default();
    if text.trim().is_empty() {
        return Ok(Value::Null);
    }
    let config: Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
    let is_object = |value: &Value| value.is_object() || value.is_null();
    if [&config, &config["auths"], &config["credHelpers"]]
        .into_iter()
        .all(is_object)
    {
        Ok(config)
    } else {
        Err("expected a JSON object, in which \"auths\" and \"credHelpers\" are objects".to_owned())
    }
}

/// Returns the name of the credential helper for a server: its own, or else the default one. An
/// empty name in `credHelpers` selects the file.
fn helper<'a>(config: &'a Value, server: &str) -> Option<&'a str> {
    let own = config
        .get("credHelpers")
        .and_then(|helpers| entry_of(helpers, server));
    let name = own.or_else(|| config.get("credsStore"))?.as_str()?;
    (!name.is_empty()).then_some(name)
}

/// Runs a credential helper. There is no timeout, because it may prompt the user for a passphrase.
fn run_helper(name: &str, action: &str, input: &str) -> io::Result<Output> {
    output::activity::erase();
    let mut child = Command::new(format!("docker-credential-{name}"))
        .arg(action)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore a write error, because the helper may exit without reading its input.
        let _ = stdin.write_all(input.as_bytes());
    }
    child.wait_with_output()
}

/// Returns the name under which the credentials for an image's registry are stored.
pub(crate) fn registry(image: &str) -> String {
    let image = ImageRef::parse(image);
    let registry = image.as_ref().map_or("docker.io", |image| image.registry());
    credential_helper::server(registry).to_owned()
}

/// Returns the name under which the credentials for a registry are stored, given its host or URL.
/// An empty name means Docker Hub.
pub fn server(given: &str) -> Result<String, String> {
    let shown = swarm_text::secrets::mask_address(given);
    if given.starts_with("tcp://") {
        return Err(format!(
            "{shown} is a node, not a registry: connect with `swarm -H {shown} --cert-path DIRECTORY`, using a certificate from `swarm cert create`"
        ));
    }
    let host = if given.is_empty() {
        "docker.io"
    } else {
        host(given)
    };
    // Any other host would be taken for a user of Docker Hub, which would then get the password.
    match ImageRef::parse(&format!("{host}/image")) {
        Ok(image) if image.registry() == host => Ok(credential_helper::server(host).to_owned()),
        _ => Err(format!(
            "invalid registry {shown:?}: expected a host with a dot or a port, such as registry.example.com"
        )),
    }
}

/// Returns the host of a registry's name or URL.
fn host(name: &str) -> &str {
    let name = name.split_once("://").map_or(name, |(_, rest)| rest);
    match name.split('/').next().unwrap_or(name) {
        "index.docker.io" | "registry-1.docker.io" => "docker.io",
        host => host,
    }
}

/// Returns the value for a server in a JSON object whose keys are host names or URLs.
fn entry_of<'a>(entries: &'a Value, server: &str) -> Option<&'a Value> {
    let entries = entries.as_object()?;
    let similar = || entries.iter().find(|(name, _)| host(name) == host(server));
    entries.get(server).or_else(|| Some(similar()?.1))
}

/// Returns the credentials for a server that are stored in `config` itself.
pub(crate) fn find(config: &Value, server: &str) -> Result<Option<RegistryAuth>, String> {
    let Some(entry) = entry_of(&config["auths"], server) else {
        return Ok(None);
    };
    let text = |key: &str| {
        entry
            .get(key)
            .and_then(Value::as_str)
            .unwrap_or("")
            .to_owned()
    };
    let mut found = RegistryAuth {
        username: text("username"),
        password: text("password"),
        identity_token: text("identitytoken"),
    };
    let encoded = text("auth");
    if !encoded.is_empty() {
        // `base64` wraps long lines, which Docker accepts.
        let decoded = base64::engine::general_purpose::STANDARD
            .decode(encoded.replace(['\r', '\n'], ""))
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok());
        let pair = decoded.as_deref().and_then(|pair| pair.split_once(':'));
        let (user, password) = pair.ok_or_else(|| {
            format!("the \"auth\" of {server} in Docker's config.json is not USER:PASSWORD in base64: run `swarm login --username USER {server}`")
        })?;
        user.clone_into(&mut found.username);
        password
            .trim_end_matches('\0')
            .clone_into(&mut found.password);
    }
    let empty = found.username.is_empty() && found.identity_token.is_empty();
    Ok((!empty).then_some(found))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_helper_of_a_registry_precedes_the_default_one() {
        let config = json!({
            "credsStore": "pass",
            "credHelpers": {"ecr.example": "ecr-login", "docker.io": "hub", "file.example": ""},
        });
        let of = |image: &str| helper(&config, &registry(image));
        assert_eq!(of("ecr.example/a"), Some("ecr-login"));
        assert_eq!(of("nginx"), Some("hub"));
        assert_eq!(of("other.example/a"), Some("pass"));
        assert_eq!(of("file.example/a"), None);
    }

    #[test]
    fn a_login_is_stored_where_the_registry_s_images_find_it() {
        for (given, image) in [
            ("", "nginx"),
            ("index.docker.io", "nginx"),
            ("https://r.example:5000/v2/", "r.example:5000/a"),
            ("localhost", "localhost/a"),
        ] {
            assert_eq!(server(given), Ok(registry(image)));
        }
        for invalid in ["myregistry", "https://", "a b.example"] {
            assert!(server(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn credentials_are_found_by_the_image_s_registry() {
        let config = json!({"auths": {
            "https://index.docker.io/v1/": {"auth": "aHViOnNlY3JldA=="},
            "registry.example:5000": {"auth": "bWU6YTpi"},
            "token.example": {"identitytoken": "t"},
            "empty.example": {},
        }});
        let of = |image: &str| find(&config, &registry(image)).unwrap();
        assert_eq!(of("nginx").unwrap().username, "hub");
        assert_eq!(of("library/nginx:1").unwrap().password, "secret");
        // Also when the reference names Docker Hub explicitly.
        assert_eq!(of("docker.io/library/nginx").unwrap().username, "hub");
        let own = of("registry.example:5000/a/b:tag").unwrap();
        assert_eq!(
            (own.username.as_str(), own.password.as_str()),
            ("me", "a:b")
        );
        assert_eq!(of("token.example/x").unwrap().identity_token, "t");
        assert_eq!(of("empty.example/x"), None);
        assert_eq!(of("other.example/x"), None);
        assert_eq!(find(&json!([]), "nginx"), Ok(None));
    }

    #[test]
    fn the_address_of_a_node_is_no_registry() {
        assert!(server("tcp://h1:2376").unwrap_err().contains("--cert-path"));
    }
}
