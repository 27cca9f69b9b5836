//! The container metadata that log drivers send with each line: IDs, tag, labels and environment
//! variables.

use std::collections::BTreeMap;
use std::path::Path;

use regex::Regex;
use serde::{Deserialize, Serialize};
use swarm_proto::id::docker_id;
use swarm_proto::log_driver::Destination;
use swarm_proto::template::Tagged;
use swarm_proto::v1::LogDriver;

use crate::{ContainerConfig, RuntimeError};

/// Path of journald's socket.
pub(super) const JOURNAL: &str = "/run/systemd/journal/socket";
/// Length of a short container ID.
const SHORT: usize = 12;
/// The label that holds the name of a task's service.
const SERVICE: &str = "com.docker.swarm.service.name";

/// A container's log driver and the metadata sent with its lines. Stored in the shim configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogMetadata {
    pub driver: String,
    pub options: BTreeMap<String, String>,
    /// The full container ID: 64 hex digits.
    pub id: String,
    /// The container name, such as `web.1.<task id>`.
    pub name: String,
    /// The image reference as the user wrote it.
    pub image: String,
    /// The image's ID, with "sha256:".
    #[serde(default)]
    pub image_id: String,
    /// The program and its arguments.
    #[serde(default)]
    pub command: String,
    /// When the container was created, in RFC 3339.
    #[serde(default)]
    pub created: String,
    /// The service name; `None` for a standalone container.
    pub service: Option<String>,
    /// The expanded `tag` option, which identifies the container's lines.
    pub tag: String,
    /// The labels and environment variables that the driver options select.
    pub fields: BTreeMap<String, String>,
}

impl LogMetadata {
    /// Builds the metadata. Returns `None` if the log driver only writes local files.
    ///
    /// # Errors
    /// Fails if a driver option is invalid or the driver is unavailable on this node.
    pub fn new(
        config: &ContainerConfig,
        image_id: &str,
        command: &[String],
        env: &[&str],
    ) -> Result<Option<Self>, RuntimeError> {
        let Some(driver) = &config.log else {
            return Ok(None);
        };
        let invalid = |text: String| RuntimeError::InvalidConfig(text);
        let to = driver.destination();
        let to = to.map_err(|err| invalid(err.to_string()))?;
        if to == Destination::Files {
            return Ok(None);
        }
        if to == Destination::Journald && !Path::new(JOURNAL).exists() {
            let text = "log driver journald: systemd-journald is not running on this node";
            return Err(RuntimeError::ServiceDown(text.to_owned()));
        }
        let mut metadata = Self {
            driver: driver.name.clone(),
            options: driver.options.clone(),
            id: docker_id(config.owner.as_str()),
            name: config.name.clone(),
            image: config.spec.image.clone(),
            image_id: image_id.to_owned(),
            command: command.join(" "),
            created: jiff::Timestamp::now().to_string(),
            service: config.spec.labels.get(SERVICE).cloned(),
            ..Self::default()
        };
        let container = Tagged {
            id: &metadata.id,
            name: &metadata.name,
            image_id: image_id.trim_start_matches("sha256:"),
            image: &metadata.image,
        };
        metadata.tag = driver.tag(container).map_err(invalid)?;
        let labels = config.spec.labels.iter();
        let env = env.iter().filter_map(|entry| entry.split_once('='));
        metadata.take("labels", labels.map(|(k, v)| (k.as_str(), v.as_str())))?;
        metadata.take("env", env)?;
        Ok(Some(metadata))
    }

    pub fn driver(&self) -> LogDriver {
        LogDriver {
            name: self.driver.clone(),
            options: self.options.clone(),
        }
    }

    pub fn short_id(&self) -> &str {
        self.id.get(..SHORT).unwrap_or(&self.id)
    }

    /// Adds to `fields` the labels or environment variables that the user selected. `option` names
    /// the log driver option that lists their keys; `<option>-regex` selects keys by pattern.
    fn take<'a>(
        &mut self,
        option: &str,
        entries: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<(), RuntimeError> {
        let wanted = |name: &str| self.options.get(name).filter(|text| !text.is_empty());
        let pattern = format!("{option}-regex");
        let pattern = wanted(&pattern).map(|text| {
            Regex::new(text).map_err(|err| {
                RuntimeError::InvalidConfig(format!("invalid value for {pattern}: {err}"))
            })
        });
        let pattern = pattern.transpose()?;
        let names: Vec<&str> =
            wanted(option).map_or_else(Vec::new, |text| text.split(',').collect());
        let is_wanted =
            |key: &str| names.contains(&key) || pattern.as_ref().is_some_and(|p| p.is_match(key));
        let taken = entries.filter(|(key, _)| is_wanted(key));
        let taken: Vec<_> = taken.map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
        self.fields.extend(taken);
        Ok(())
    }
}
