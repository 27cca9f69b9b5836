//! Parses the short forms of mounts: the items of `Binds` and `Tmpfs`.

use swarm_proto::mount::split_volume;
use swarm_proto::v1::{Mount, MountType};

use crate::common::ConvertError;

/// Parses a bind specification such as "/host:/in:ro" or "volume:/in".
pub fn bind(text: &str) -> Result<Mount, ConvertError> {
    let invalid = format!("invalid volume specification: '{text}'");
    let parts = split_volume(text);
    let Some((source, target, options)) =
        parts.filter(|(source, target, _)| !source.is_empty() && !target.is_empty())
    else {
        return Err(ConvertError::Invalid(invalid));
    };
    let kind = if source.starts_with('/') {
        MountType::Bind
    } else {
        MountType::Volume
    };
    let invalid_target = |why: &str| {
        let kind = kind.word();
        ConvertError::Invalid(format!(
            "{invalid}: invalid mount config for type {kind:?}: {why}"
        ))
    };
    if !target.starts_with('/') {
        return Err(invalid_target(&format!(
            "invalid mount path: '{target}' mount path must be absolute"
        )));
    }
    if target.trim_end_matches('/').is_empty() {
        return Err(invalid_target(
            "invalid specification: destination can't be '/'",
        ));
    }
    let mut mount = Mount {
        r#type: kind.into(),
        source: source.to_owned(),
        target: target.to_owned(),
        // A missing source is created as a directory.
        create_source: kind == MountType::Bind,
        ..Mount::default()
    };
    mount
        .apply_options(options)
        .map_err(|option| ConvertError::Invalid(format!("invalid mode: {option}")))?;
    Ok(mount)
}

/// Parses tmpfs options such as "size=64m,mode=1777".
pub fn tmpfs(target: &str, options: &str) -> Result<Mount, ConvertError> {
    Mount::tmpfs(target, options)
        .map_err(|option| ConvertError::Invalid(format!("invalid tmpfs option {option:?}")))
}
