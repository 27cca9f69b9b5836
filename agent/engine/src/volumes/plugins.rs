//! Volume plugins: programs on the host that speak Docker's volume plugin protocol.
//!
//! A plugin is looked up by its socket for each request, so it may start, stop and restart at any
//! time. Every request has a timeout.

mod client;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use swarm_proto::ContainerId;
use swarm_proto::id::docker_id;
use swarm_proto::v1::Volume;
use swarm_proto::volume_record::{is_built_in, is_plugin_name};
use swarm_sys::retry::pause;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub(super) use self::client::PluginError;
use self::client::call;
use super::directory;

/// Timeout of a request that is part of creating, mounting, unmounting or removing a volume.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of a request that goes to all plugins. It is short, because it delays commands that may
/// not concern the plugin.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a request for the details of one volume.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a mount waits for a plugin that is not running, as while the host boots.
const START_WAIT: Duration = Duration::from_secs(15);

type Result<T> = std::result::Result<T, PluginError>;

/// Details of a volume in free form, shown as `Status` by `docker volume inspect`.
pub(crate) type Status = BTreeMap<String, Value>;

/// A volume as its plugin describes it.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct PluginVolume {
    #[serde(alias = "name")]
    pub name: String,
    #[serde(alias = "mountpoint")]
    pub mountpoint: Option<PathBuf>,
    #[serde(alias = "status")]
    pub status: Option<Status>,
    pub created_at: Option<String>,
    #[serde(skip)]
    pub driver: String,
    #[serde(skip)]
    pub global: bool,
}

impl PluginVolume {
    /// Returns the record of a volume that only the plugin knows.
    pub fn to_volume(&self) -> Volume {
        Volume {
            name: self.name.clone(),
            driver: self.driver.clone(),
            global: self.global,
            created_at: self.created_at.as_ref().and_then(|time| time.parse().ok()),
            ..Volume::default()
        }
    }
}

/// The fields of all responses; each method sets at most one.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Response {
    #[serde(alias = "implements")]
    implements: Option<Vec<String>>,
    #[serde(alias = "capabilities")]
    capabilities: Option<Capabilities>,
    #[serde(alias = "mountpoint")]
    mountpoint: Option<PathBuf>,
    #[serde(alias = "volume")]
    volume: Option<PluginVolume>,
    #[serde(alias = "volumes")]
    volumes: Option<Vec<PluginVolume>>,
}

#[derive(Deserialize)]
struct Capabilities {
    #[serde(rename = "Scope", alias = "scope")]
    scope: Option<String>,
}

/// An activated plugin.
#[derive(Clone)]
struct Plugin {
    name: String,
    socket: PathBuf,
    /// The socket's inode number and change time, which differ after a restart of the plugin.
    instance: (u64, i64, i64),
    global: bool,
}

impl Plugin {
    async fn call<T: DeserializeOwned>(
        &self,
        method: &'static str,
        request: Value,
        timeout: Duration,
    ) -> Result<T> {
        call(&self.name, &self.socket, method, &request, timeout).await
    }

    /// Returns the volume, or `None` if the plugin answers that it cannot.
    async fn get(&self, name: &str, timeout: Duration) -> Result<Option<PluginVolume>> {
        let request = json!({ "Name": name });
        match self.call("VolumeDriver.Get", request, timeout).await {
            Ok(Response { volume, .. }) => Ok(volume.map(|volume| PluginVolume {
                name: name.to_owned(),
                ..self.own(volume)
            })),
            Err(error) if error.is_refusal() => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn list(&self, timeout: Duration) -> Result<Vec<PluginVolume>> {
        let listed: Response = self.call("VolumeDriver.List", json!({}), timeout).await?;
        let volumes = listed.volumes.into_iter().flatten();
        Ok(volumes.map(|volume| self.own(volume)).collect())
    }

    fn own(&self, volume: PluginVolume) -> PluginVolume {
        PluginVolume {
            driver: self.name.clone(),
            global: self.global,
            ..volume
        }
    }
}

/// The volume plugins of this host.
pub(crate) struct Plugins {
    dir: PathBuf,
    activated: Mutex<BTreeMap<String, Plugin>>,
}

impl Plugins {
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            activated: Mutex::default(),
        }
    }

    /// Returns the names of the volume plugins that respond.
    pub async fn names(&self) -> Vec<String> {
        let all = self.survey(|plugin| async { Ok(plugin.name) }).await;
        all.into_iter().flatten().collect()
    }

    /// Returns the volumes of all plugins, and a warning for each plugin that fails.
    pub async fn list(&self) -> (Vec<PluginVolume>, Vec<String>) {
        let (mut volumes, mut warnings) = (Vec::new(), Vec::new());
        let all = self.survey(|plugin| async move { plugin.list(SURVEY_TIMEOUT).await });
        for listed in all.await {
            match listed {
                Ok(listed) => volumes.extend(listed),
                Err(PluginError::OtherKind(_)) => {}
                Err(error) => warnings.push(error.to_string()),
            }
        }
        (volumes, warnings)
    }

    /// Asks all plugins for a volume.
    pub async fn find(&self, name: &str) -> Option<PluginVolume> {
        let all = self.survey(|plugin| async move { plugin.get(name, SURVEY_TIMEOUT).await });
        all.await.into_iter().flatten().flatten().next()
    }

    /// Returns a volume's details, or `None` if its plugin does not have it.
    pub async fn inspect(&self, volume: &Volume) -> Result<Option<PluginVolume>> {
        let plugin = self.activate(&volume.driver, INSPECT_TIMEOUT).await?;
        let mut found = plugin.get(&volume.name, INSPECT_TIMEOUT).await?;
        if let Some(found) = found.as_mut().filter(|found| found.mountpoint.is_none()) {
            let request = json!({ "Name": volume.name });
            let path = plugin.call("VolumeDriver.Path", request, INSPECT_TIMEOUT);
            found.mountpoint = path.await.ok().and_then(|path: Response| path.mountpoint);
        }
        Ok(found)
    }

    /// Whether the plugin certainly does not have the volume. The protocol has no error code for
    /// that, so the plugin's list must confirm a failed Get.
    pub async fn lacks(&self, driver: &str, name: &str) -> bool {
        let Ok(plugin) = self.activate(driver, INSPECT_TIMEOUT).await else {
            return false;
        };
        matches!(plugin.get(name, INSPECT_TIMEOUT).await, Ok(None))
            && plugin
                .list(INSPECT_TIMEOUT)
                .await
                .is_ok_and(|all| all.iter().all(|volume| volume.name != name))
    }

    /// Creates the volume unless its plugin has it. Returns whether the plugin has global scope.
    pub async fn create(&self, volume: &Volume) -> Result<bool> {
        let plugin = self.activate(&volume.driver, TIMEOUT).await?;
        if plugin.get(&volume.name, TIMEOUT).await?.is_none() {
            let request = json!({ "Name": volume.name, "Opts": volume.options });
            let created = plugin.call::<IgnoredAny>("VolumeDriver.Create", request, TIMEOUT);
            created.await.map_err(|error| redact(error, volume))?;
        }
        Ok(plugin.global)
    }

    /// Removes a volume. Succeeds if its plugin does not have it.
    pub async fn remove(&self, volume: &Volume) -> Result<()> {
        let request = json!({ "Name": volume.name });
        match self.request(volume, "VolumeDriver.Remove", request).await {
            Err(error) if error.is_refusal() && self.lacks(&volume.driver, &volume.name).await => {
                Ok(())
            }
            removed => removed.map(drop),
        }
    }

    /// Mounts a volume for a container, and returns the mount point.
    pub async fn mount(&self, volume: &Volume, container: &ContainerId) -> Result<PathBuf> {
        const METHOD: &str = "VolumeDriver.Mount";
        let request = json!({ "Name": volume.name, "ID": docker_id(container) });
        let (deadline, mut attempt) = (Instant::now() + START_WAIT, 0);
        let mounted = loop {
            match self.request(volume, METHOD, request.clone()).await {
                Err(error) if error.is_absent() && Instant::now() < deadline => attempt += 1,
                mounted => break mounted?,
            }
            let never = CancellationToken::new();
            let _ = tokio::time::timeout_at(deadline, pause(attempt, &never)).await;
        };
        let path = mounted.mountpoint.filter(|path| path.is_absolute());
        path.ok_or_else(|| PluginError::NoResponse {
            plugin: volume.driver.clone(),
            method: METHOD,
            reason: "the mount point is not an absolute path".to_owned(),
        })
    }

    /// Undoes [`Self::mount`].
    pub async fn unmount(&self, volume: &Volume, container: &ContainerId) -> Result<()> {
        let request = json!({ "Name": volume.name, "ID": docker_id(container) });
        let unmounted = self.request(volume, "VolumeDriver.Unmount", request);
        unmounted.await.map(drop)
    }

    async fn request(
        &self,
        volume: &Volume,
        method: &'static str,
        body: Value,
    ) -> Result<Response> {
        let plugin = self.activate(&volume.driver, TIMEOUT).await?;
        let response = plugin.call(method, body, TIMEOUT).await;
        response.map_err(|error| redact(error, volume))
    }

    /// Runs `ask` for all plugins concurrently, and returns the results in the order of their names.
    async fn survey<T, F>(&self, ask: impl Fn(Plugin) -> F) -> Vec<Result<T>>
    where
        F: Future<Output = Result<T>>,
    {
        let names: BTreeSet<String> = directory::names(&self.dir)
            .map(|file| file.strip_suffix(".sock").unwrap_or(&file).to_owned())
            .filter(|name| self.locate(name).is_some())
            .collect();
        let mut asked = Vec::new();
        for name in &names {
            asked.push(async { ask(self.activate(name, SURVEY_TIMEOUT).await?).await });
        }
        join_all(asked).await
    }

    /// Finds a plugin's socket.
    fn locate(&self, name: &str) -> Option<Plugin> {
        if !is_plugin_name(name) || is_built_in(name) {
            return None;
        }
        let file = format!("{name}.sock");
        let sockets = [self.dir.join(&file), self.dir.join(name).join(&file)];
        sockets.into_iter().find_map(|socket| {
            let found = socket.metadata().ok()?;
            found.file_type().is_socket().then(|| Plugin {
                name: name.to_owned(),
                socket,
                instance: (found.ino(), found.ctime(), found.ctime_nsec()),
                global: false,
            })
        })
    }

    /// Returns a plugin, after the handshake if this instance of it has not had one.
    async fn activate(&self, name: &str, timeout: Duration) -> Result<Plugin> {
        let located = self.locate(name);
        let mut plugin = located.ok_or_else(|| PluginError::NotFound(name.to_owned()))?;
        let known = self.activated.lock().get(name).cloned();
        if let Some(known) = known.filter(|known| known.instance == plugin.instance) {
            return Ok(known);
        }
        let manifest: Response = plugin.call("Plugin.Activate", json!({}), timeout).await?;
        if !manifest
            .implements
            .iter()
            .flatten()
            .any(|kind| kind == "VolumeDriver")
        {
            return Err(PluginError::OtherKind(name.to_owned()));
        }
        let asked = plugin.call("VolumeDriver.Capabilities", json!({}), timeout);
        let scope = match asked.await {
            Ok(Response { capabilities, .. }) => capabilities.and_then(|found| found.scope),
            // The method is optional.
            Err(error) if error.is_refusal() => None,
            Err(error) => return Err(error),
        };
        plugin.global = scope.is_some_and(|scope| scope.eq_ignore_ascii_case("global"));
        self.activated
            .lock()
            .insert(name.to_owned(), plugin.clone());
        Ok(plugin)
    }
}

/// Masks the values of a volume's options in a plugin's error message.
fn redact(mut error: PluginError, volume: &Volume) -> PluginError {
    let PluginError::Refused { message, .. } = &mut error else {
        return error;
    };
    for value in volume.options.values() {
        // An option's value may be a list of further options, as in "o=username=a,password=b".
        let nested = value.split(',').filter_map(|word| word.split_once('='));
        for value in std::iter::once(value.as_str()).chain(nested.map(|(_, value)| value)) {
            *message = without_word(message, value);
        }
    }
    error
}

/// Masks `value` where it is not a part of a longer word, so that "1" leaves "10" readable.
fn without_word(text: &str, value: &str) -> String {
    let (mut masked, mut copied) = (String::new(), 0);
    for (start, _) in text.match_indices(value).filter(|_| !value.is_empty()) {
        let end = start + value.len();
        if !text[..start].ends_with(char::is_alphanumeric)
            && !text[end..].starts_with(char::is_alphanumeric)
        {
            masked.extend([&text[copied..start], "********"]);
            copied = end;
        }
    }
    masked + &text[copied..]
}
