//! The placeholders for a task, its service and its node: their values, and what they depend on.

use std::borrow::Cow;
use std::str::FromStr;

use super::syntax::{Template, excerpt, quoted};
use crate::v1::{Annotations, Mount, NodeDescription, Task};

/// The valid placeholders, for error messages.
const KNOWN: &str = ".Service.ID, .Service.Name, .Service.Labels, .Node.ID, .Node.Hostname, \
                     .Node.Platform, .Node.Platform.Architecture, .Node.Platform.OS, .Task.ID, .Task.Name and .Task.Slot";

/// A placeholder in a service's spec.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // `from_str` has the spelling of each
pub enum Field {
    ServiceId,
    ServiceName,
    Labels,
    Label(String),
    NodeId,
    Hostname,
    Platform,
    Architecture,
    Os,
    TaskId,
    TaskName,
    Slot,
}

impl FromStr for Field {
    type Err = String;

    fn from_str(action: &str) -> Result<Self, String> {
        Ok(match action {
            ".Service.ID" => Self::ServiceId,
            ".Service.Name" => Self::ServiceName,
            ".Service.Labels" => Self::Labels,
            ".Node.ID" => Self::NodeId,
            ".Node.Hostname" => Self::Hostname,
            ".Node.Platform" => Self::Platform,
            ".Node.Platform.Architecture" => Self::Architecture,
            ".Node.Platform.OS" => Self::Os,
            ".Task.ID" => Self::TaskId,
            ".Task.Name" => Self::TaskName,
            ".Task.Slot" => Self::Slot,
            _ => Self::Label(label_key(action).ok_or_else(|| {
                // Anything but a field may be part of a password that happens to contain braces.
                let is_field = action.starts_with('.')
                    && action.chars().all(|c| c.is_ascii_alphabetic() || c == '.');
                let action = excerpt(if is_field { action } else { "…" });
                format!("{{{{{action}}}}} is not known; supported placeholders are {KNOWN}")
            })?),
        })
    }
}

fn label_key(action: &str) -> Option<String> {
    if let Some(key) = action.strip_prefix("index .Service.Labels ") {
        return quoted(key.trim()).map(Cow::into_owned);
    }
    let key = action.strip_prefix(".Service.Labels.")?;
    let is_identifier = !key.is_empty() && key.chars().all(|c| c.is_alphanumeric() || c == '_');
    is_identifier.then(|| key.to_owned())
}

/// Something that can differ between the tasks of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// The service's ID or name.
    Service,
    /// The service's labels.
    Labels,
    /// The node's ID, hostname or platform.
    Node,
    /// The slot, which for a global service is the node's ID.
    Slot,
    /// The task's ID, which no other task has.
    Task,
}

impl Template<'_, Field> {
    /// Whether the expansion varies with `input`.
    #[must_use]
    pub fn depends_on(&self, input: Input) -> bool {
        self.placeholders().any(|field| match field {
            Field::ServiceId | Field::ServiceName => input == Input::Service,
            Field::Labels | Field::Label(_) => input == Input::Labels,
            Field::NodeId | Field::Hostname | Field::Platform | Field::Architecture | Field::Os => {
                input == Input::Node
            }
            Field::Slot => input == Input::Slot,
            Field::TaskId => input == Input::Task,
            Field::TaskName => matches!(input, Input::Service | Input::Slot | Input::Task),
        })
    }
}

impl Mount {
    /// Whether the source varies with `input`. An invalid template names nothing, so it does not.
    #[must_use]
    pub fn depends_on(&self, input: Input) -> bool {
        Template::<Field>::parse(&self.source).is_ok_and(|source| source.depends_on(input))
    }
}

/// The values of the placeholders.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)] // named after the placeholders
pub struct Placeholders<'a> {
    pub service_id: &'a str,
    pub service: Option<&'a Annotations>,
    pub task_id: &'a str,
    /// 0 for a global service.
    pub slot: u64,
    pub node_id: &'a str,
    pub hostname: &'a str,
    pub architecture: &'a str,
    pub os: &'a str,
}

impl<'a> Placeholders<'a> {
    /// Returns the values for a task on a node.
    #[must_use]
    pub fn of(task: &'a Task, node_id: &'a str, node: Option<&'a NodeDescription>) -> Self {
        let platform = node.and_then(|node| node.platform.as_ref());
        Self {
            service_id: &task.service_id,
            service: task.service_annotations.as_deref(),
            task_id: &task.id,
            slot: task.slot,
            node_id,
            hostname: node.map_or("", |node| &node.hostname),
            architecture: platform.map_or("", |known| &known.architecture),
            os: platform.map_or("", |known| &known.os),
        }
    }

    /// Returns values to check a service that has no tasks yet. None is empty, as in a real task.
    #[must_use]
    pub fn sample(service: Option<&'a Annotations>) -> Self {
        Self {
            service_id: "service",
            service,
            task_id: "task",
            slot: 1,
            node_id: "node",
            hostname: "host",
            architecture: "arch",
            os: "os",
        }
    }

    /// Returns a placeholder's value. Maps and structs are formatted as Go prints them.
    #[must_use]
    pub fn value(&self, field: &Field) -> Cow<'a, str> {
        let name = self.service.map_or("", |service| &service.name);
        let labels = self.service.map(|service| &service.labels);
        match field {
            Field::ServiceId => self.service_id.into(),
            Field::ServiceName => name.into(),
            Field::Labels => {
                let pairs = labels.into_iter().flatten();
                let pairs = pairs.map(|(key, value)| format!("{key}:{value}"));
                format!("map[{}]", Vec::from_iter(pairs).join(" ")).into()
            }
            Field::Label(key) => labels
                .and_then(|all| all.get(key))
                .map_or("".into(), Cow::from),
            Field::NodeId => self.node_id.into(),
            Field::Hostname => self.hostname.into(),
            Field::Platform => format!("{{{} {}}}", self.architecture, self.os).into(),
            Field::Architecture => self.architecture.into(),
            Field::Os => self.os.into(),
            Field::TaskId => self.task_id.into(),
            Field::TaskName => {
                format!("{name}.{}.{}", self.value(&Field::Slot), self.task_id).into()
            }
            Field::Slot if self.slot == 0 => self.node_id.into(),
            Field::Slot => self.slot.to_string().into(),
        }
    }

    /// Expands one text of a spec. Returns `None` if it is invalid or exceeds `limit` bytes.
    #[must_use]
    pub fn expand(&self, text: &str, limit: usize) -> Option<String> {
        let template = Template::parse(text).ok()?;
        template.expand(limit, |field| self.value(field))
    }
}
