//! The `tag` option of a log driver, with Docker's placeholders: `{{.Name}}/{{.ID}}`.

use std::borrow::Cow;
use std::str::FromStr;

use super::syntax::{Template, excerpt};
use crate::v1::LogDriver;

/// Length of a short container or image ID.
const SHORT: usize = 12;
/// Maximum bytes of an expanded tag, which is sent with every line.
const TAG_MAX: usize = 4096;

/// The container whose lines are tagged.
#[derive(Clone, Copy, Debug)]
pub struct Tagged<'a> {
    /// The full container ID: 64 hex digits.
    pub id: &'a str,
    /// The container's name.
    pub name: &'a str,
    /// The full image ID, without "sha256:".
    pub image_id: &'a str,
    /// The image reference as the user wrote it.
    pub image: &'a str,
}

/// A placeholder of a tag, as the function that returns its value.
struct TagField(fn(Tagged<'_>) -> &str);

impl FromStr for TagField {
    type Err = String;

    fn from_str(action: &str) -> Result<Self, String> {
        match action {
            ".ID" => Ok(Self(|of| of.id.get(..SHORT).unwrap_or(of.id))),
            ".FullID" => Ok(Self(|of| of.id)),
            ".Name" => Ok(Self(|of| of.name)),
            ".ImageID" => Ok(Self(|of| of.image_id.get(..SHORT).unwrap_or(of.image_id))),
            ".ImageFullID" => Ok(Self(|of| of.image_id)),
            ".ImageName" => Ok(Self(|of| of.image)),
            ".DaemonName" => Ok(Self(|_| "docker")),
            other => Err(format!(
                "unknown placeholder {}: expected one of .ID, .FullID, .Name, .ImageID, .ImageFullID, .ImageName or .DaemonName",
                excerpt(other)
            )),
        }
    }
}

impl LogDriver {
    /// Returns the tag of a container's lines. The default, also for a driver that ignores the
    /// option, is the short ID.
    ///
    /// # Errors
    /// Fails if the tag is an invalid template or expands to more than 4096 bytes.
    pub fn tag(&self, container: Tagged<'_>) -> Result<String, String> {
        let given = self.options.get("tag");
        let given = given.filter(|tag| !tag.is_empty() && self.has_effect("tag"));
        let template = Template::<TagField>::parse(given.map_or("{{.ID}}", String::as_str));
        let template = template.map_err(|error| format!("log option tag: {error}"))?;
        let tag = template.expand(TAG_MAX, |field| Cow::from(field.0(container)));
        tag.ok_or_else(|| {
            format!("log option tag expands to more than {TAG_MAX} bytes: use a shorter tag")
        })
    }

    /// Validates the tag before there is a container.
    ///
    /// # Errors
    /// Fails if [`Self::tag`] would fail for every container.
    pub fn check_tag(&self) -> Result<(), String> {
        let id = &"0".repeat(64);
        let shortest = Tagged {
            id,
            name: "a",
            image_id: id,
            image: "a",
        };
        self.tag(shortest).map(drop)
    }
}
