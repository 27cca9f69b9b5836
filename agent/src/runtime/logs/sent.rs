//! What a receiver is told of a container beside its lines. Pure.

use std::collections::BTreeMap;
use std::path::Path;

use regex::Regex;
use serde::{Deserialize, Serialize};
use swarm_proto::id::docker_id;
use swarm_proto::log_driver::Destination;
use swarm_proto::v1::LogDriver;

use crate::runtime::{ContainerConfig, RuntimeError};

/// Where systemd's journal listens.
pub(super) const JOURNAL: &str = "/run/systemd/journal/socket";
/// Characters of an ID as people see it.
const SHORT: usize = 12;
/// Bytes of an expanded tag, which is sent with every line.
const TAG_MAX: usize = 4096;
/// The label that says whose task a container is.
const SERVICE: &str = "com.docker.swarm.service.name";

/// Where a container's output goes, and what is said with it. Kept with the container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sent {
    pub driver: String,
    pub options: BTreeMap<String, String>,
    /// 64 digits.
    pub id: String,
    /// "web.1.<task id>"
    pub name: String,
    /// As the service or the person has named it.
    pub image: String,
    /// None for a person's own container.
    pub service: Option<String>,
    /// By which people find its lines.
    pub tag: String,
    /// Labels and variables that the options ask for.
    pub fields: BTreeMap<String, String>,
}

impl Sent {
    /// None if the output stays in its files.
    ///
    /// # Errors
    /// An option that nobody can do.
    pub fn new(
        config: &ContainerConfig,
        image_id: &str,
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
            let text = "log driver journald: there is no journal of systemd on this node";
            return Err(invalid(text.to_owned()));
        }
        let mut sent = Self {
            driver: driver.name.clone(),
            options: driver.options.clone(),
            id: docker_id(config.owner.as_str()),
            name: config.name.clone(),
            image: config.spec.image.clone(),
            service: config.spec.labels.get(SERVICE).cloned(),
            ..Self::default()
        };
        let image_id = image_id.trim_start_matches("sha256:");
        sent.tag = match driver.options.get("tag").map(String::as_str) {
            None | Some("") => sent.short_id().to_owned(),
            Some(tag) => sent.fill(tag, image_id).map_err(invalid)?,
        };
        let labels = config.spec.labels.iter();
        let env = env.iter().filter_map(|entry| entry.split_once('='));
        sent.take("labels", labels.map(|(k, v)| (k.as_str(), v.as_str())))?;
        sent.take("env", env)?;
        Ok(Some(sent))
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

    /// Takes the entries that an option names, or the regular expression beside it.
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

    /// Docker's placeholders of tags: `{{.Name}}/{{.ID}}`.
    fn fill(&self, tag: &str, image_id: &str) -> Result<String, String> {
        let (mut filled, mut rest) = (String::new(), tag);
        let mut push = |piece: &str| {
            if filled.len() + piece.len() > TAG_MAX {
                return Err(format!(
                    "tag: it expands to more than {TAG_MAX} bytes: use a shorter one"
                ));
            }
            filled.push_str(piece);
            Ok(())
        };
        while let Some((before, action)) = rest.split_once("{{") {
            let (field, after) = action
                .split_once("}}")
                .ok_or("tag: a placeholder that begins with {{ has no }}")?;
            push(before)?;
            push(match field.trim() {
                ".ID" => self.short_id(),
                ".FullID" => &self.id,
                ".Name" => &self.name,
                ".ImageID" => image_id.get(..SHORT).unwrap_or(image_id),
                ".ImageFullID" => image_id,
                ".ImageName" => &self.image,
                ".DaemonName" => "docker",
                other => {
                    return Err(format!(
                        "tag: there is no {other}: there are .ID, .FullID, .Name, .ImageID, .ImageFullID, .ImageName and .DaemonName"
                    ));
                }
            })?;
            rest = after;
        }
        push(rest)?;
        Ok(filled)
    }
}
