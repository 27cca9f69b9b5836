//! Writes credentials to Docker's `config.json` or its credential helpers.
//!
//! The file belongs to other tools too. It is replaced atomically, keeps all other content, and is
//! left alone if it cannot be parsed.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use serde::Serialize as _;
use serde_json::ser::{PrettyFormatter, Serializer};
use serde_json::{Map, Value, json};
use swarm_proto::credential_helper;
use swarm_proto::v1::RegistryAuth;

use super::{config_path, helper, host, read_config, run_helper};

/// The keys of an entry in `auths` that hold credentials.
const CREDENTIAL_KEYS: [&str; 5] = [
    "auth",
    "username",
    "password",
    "identitytoken",
    "registrytoken",
];
/// Maximum number of symbolic links between `config.json` and the real file, as in Linux.
const LINKS_MAX: usize = 40;
const NO_HOME: &str = "cannot find the home directory: set DOCKER_CONFIG";

/// Stores the credentials. Returns the file's path if they are in it, and not in a helper.
pub fn save(server: &str, auth: &RegistryAuth) -> Result<Option<PathBuf>, String> {
    let path = config_path().ok_or(NO_HOME)?;
    let is_in_file = edit(&path, |config| {
        let helper = helper(config, server).map(str::to_owned);
        if let Some(name) = &helper {
            let (username, secret) = match auth.identity_token.as_str() {
                "" => (auth.username.as_str(), auth.password.as_str()),
                token => ("<token>", token),
            };
            let input = json!({"ServerURL": server, "Username": username, "Secret": secret});
            call(name, "store", &input.to_string())?;
        }
        set_entry(config, server, helper.is_none().then_some(auth))?;
        Ok(helper.is_none())
    })?;
    Ok(is_in_file.then_some(path))
}

/// Removes the credentials. Returns whether there were any.
pub fn remove(server: &str) -> Result<bool, String> {
    let path = config_path().ok_or(NO_HOME)?;
    if swarm_text::is_absent(&path) {
        return Ok(false);
    }
    edit(&path, |config| {
        let mut was_in_helper = false;
        if let Some(name) = helper(config, server) {
            for spelling in spellings(config, server) {
                was_in_helper |= call(name, "erase", spelling)?;
            }
        }
        Ok(remove_entries(config, server) || was_in_helper)
    })
}

/// Returns the names under which a helper may have the server's credentials, such as its URL.
fn spellings<'a>(config: &'a Value, server: &'a str) -> BTreeSet<&'a str> {
    let names = config["auths"].as_object().into_iter().flat_map(Map::keys);
    let own = names
        .map(String::as_str)
        .filter(|name| host(name) == host(server));
    own.chain([server]).collect()
}

/// Runs an action of a helper. Returns false if the helper has no credentials for the server.
fn call(name: &str, action: &str, input: &str) -> Result<bool, String> {
    let failed = |why| format!("docker-credential-{name} cannot {action} the credentials: {why}");
    let output = run_helper(name, action, input).map_err(|error| failed(error.to_string()))?;
    if output.status.success() {
        return Ok(true);
    }
    match credential_helper::parse(&output) {
        Ok(_) if action == "erase" => Ok(false),
        Ok(_) => Err(failed(output.status.to_string())),
        Err(why) => Err(failed(why)),
    }
}

/// Sets the server's entry in `auths`. Without `auth`, the entry only records the login.
fn set_entry(config: &mut Value, server: &str, auth: Option<&RegistryAuth>) -> Result<(), String> {
    let entry = object(config)
        .and_then(|config| object(config.entry("auths").or_insert(Value::Null)))
        .and_then(|auths| object(auths.entry(server).or_insert(Value::Null)))
        .ok_or("config.json has an unexpected structure: \"auths\" must map servers to objects")?;
    entry.retain(|key, _| !CREDENTIAL_KEYS.contains(&key.as_str()));
    if let Some(auth) = auth {
        let pair = format!("{}:{}", auth.username, auth.password);
        let encoded = base64::engine::general_purpose::STANDARD.encode(pair);
        entry.insert("auth".to_owned(), encoded.into());
        if !auth.identity_token.is_empty() {
            entry.insert("identitytoken".to_owned(), json!(auth.identity_token));
        }
    }
    Ok(())
}

/// Returns the fields of an object. `null` becomes an empty object.
fn object(value: &mut Value) -> Option<&mut Map<String, Value>> {
    if value.is_null() {
        *value = json!({});
    }
    value.as_object_mut()
}

/// Removes the server's entries under every spelling. Returns whether there were any.
fn remove_entries(config: &mut Value, server: &str) -> bool {
    let Some(auths) = config.get_mut("auths").and_then(Value::as_object_mut) else {
        return false;
    };
    let before = auths.len();
    auths.retain(|name, _| host(name) != host(server));
    auths.len() < before
}

/// Applies `change` to the file's content, and writes it back if it differs.
fn edit<T>(path: &Path, change: impl FnOnce(&mut Value) -> Result<T, String>) -> Result<T, String> {
    let failed = |why: String| format!("cannot update {}: {why}", path.display());
    let _lock = lock(path).map_err(|error| failed(error.to_string()))?;
    let before = read_config(path).map_err(failed)?;
    let mut config = before.clone();
    let result = change(&mut config)?;
    if config != before {
        replace(path, &config).map_err(|error| failed(error.to_string()))?;
    }
    Ok(result)
}

/// Creates and locks the file's directory, so that concurrent logins do not undo each other.
fn lock(path: &Path) -> io::Result<File> {
    let directory = path.parent().unwrap_or(path);
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    let directory = File::open(directory)?;
    // Some network file systems cannot lock a directory. The write is atomic all the same.
    let _ = directory.lock();
    Ok(directory)
}

/// Replaces the file, or the file that it links to. Keeps its owner and mode; a new file gets 0600.
fn replace(path: &Path, config: &Value) -> io::Result<()> {
    let follow = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
    let links = std::iter::successors(Some(path.to_owned()), follow);
    let path = links.take(LINKS_MAX).last().unwrap_or_default();
    let directory = path.parent().unwrap_or(&path);
    let mut text = Vec::new();
    let formatter = PrettyFormatter::with_indent(b"\t");
    config.serialize(&mut Serializer::with_formatter(&mut text, formatter))?;
    text.push(b'\n');
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(&text)?;
    if let Ok(old) = fs::metadata(&path) {
        // Only root can give a file away, and only root needs to: `sudo` may keep the user's home.
        let _ = fchown(file.as_file(), Some(old.uid()), Some(old.gid()));
        file.as_file().set_permissions(old.permissions())?;
    }
    file.as_file().sync_all()?;
    file.persist(&path)?;
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_in(path: &Path) -> Result<(), String> {
        let auth = RegistryAuth {
            username: "me".to_owned(),
            password: "a:b".to_owned(),
            ..RegistryAuth::default()
        };
        edit(path, |config| set_entry(config, "r.example", Some(&auth)))
    }

    #[test]
    fn other_content_and_a_symbolic_link_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let [link, real] = ["config.json", "real"].map(|name| directory.path().join(name));
        std::os::unix::fs::symlink("real", &link).unwrap();
        let before = json!({
            "z": [1, {"unknown": null}],
            "auths": {"r.example": {"email": "e", "identitytoken": "old"}, "other": {"auth": "x"}},
            "a": true,
        });
        fs::write(&real, before.to_string()).unwrap();
        log_in(&link).unwrap();
        let mut expected = before;
        expected["auths"]["r.example"] = json!({"email": "e", "auth": "bWU6YTpi"});
        let after = read_config(&real).unwrap();
        assert_eq!(after.to_string(), expected.to_string());
        assert!(link.is_symlink());
    }

    #[test]
    fn a_new_file_is_private_and_a_malformed_one_is_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/config.json");
        log_in(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        for malformed in [r#"{"auths": {"#, "[1]", r#"{"auths": 7}"#] {
            fs::write(&path, malformed).unwrap();
            assert!(log_in(&path).is_err(), "{malformed}");
            assert_eq!(fs::read_to_string(&path).unwrap(), malformed);
        }
    }

    #[test]
    fn logout_removes_every_spelling_of_one_server() {
        let mut config =
            json!({"auths": {"https://r.example/v2/": {}, "r.example": {}, "r.example:5000": {}}});
        assert!(remove_entries(&mut config, "r.example"));
        assert_eq!(config, json!({"auths": {"r.example:5000": {}}}));
        assert!(!remove_entries(&mut config, "r.example"));
    }
}
