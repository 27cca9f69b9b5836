//! Validates secrets and configs.

use swarm_proto::names::is_file_name;
use swarm_proto::template;
use swarm_proto::v1::{FileSpec, ObjectKind};
use swarm_proto::validate::{Invalid, text};

use super::bounded;

/// Exclusive size limit of a secret in bytes, as in Docker.
const SECRET_MAX: usize = 500 << 10;
/// Exclusive size limit of a config in bytes, as in Docker.
const CONFIG_MAX: usize = 1000 << 10;

/// Validates a secret or config.
///
/// # Errors
/// Fails if the name, labels, size or template are invalid.
pub fn file(kind: ObjectKind, spec: &FileSpec) -> Result<(), Invalid> {
    let annotations = spec.annotations.clone().unwrap_or_default();
    name(&annotations.name)?;
    text::labels("label", &annotations.labels)?;
    bounded(kind.word(), &annotations)?;
    let limit = match kind {
        ObjectKind::Secret => SECRET_MAX,
        _ => CONFIG_MAX,
    };
    if spec.data.is_empty() || spec.data.len() >= limit {
        return Err(Invalid::argument(format!(
            "{} data must be larger than 0 and less than {limit} bytes",
            kind.word()
        )));
    }
    match spec.template_driver.as_str() {
        "" => Ok(()),
        "golang" => {
            let text = std::str::from_utf8(&spec.data);
            let text =
                text.map_err(|_| Invalid::argument("a template must be text (valid UTF-8)"))?;
            template::check(text).map_err(Invalid::argument)
        }
        other => Err(Invalid::argument(format!(
            "template driver {} is not supported: use \"golang\"",
            text::quoted(other)
        ))),
    }
}

fn name(name: &str) -> Result<(), Invalid> {
    if name.is_empty() {
        return Err(Invalid::argument("name must be provided"));
    }
    if is_file_name(name) {
        Ok(())
    } else {
        Err(Invalid::argument(
            "invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, and the start and end character must be [a-zA-Z0-9]",
        ))
    }
}
