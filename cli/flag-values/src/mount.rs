//! Parses `--mount`.

use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::{Mount, MountConsistency, MountType};

use super::csv;
use super::pairs::key_value;
use super::units::parse_size;

/// The error for an unknown field after a `volume-opt`. The field may be the rest of a password.
const AFTER_OPTION: &str = "invalid field after volume-opt: quote an option that contains commas, as in '\"volume-opt=o=addr=nas,ro\"'";

/// Parses a mount, e.g. "type=bind,source=/a,target=/b,readonly".
pub fn mount(text: &str) -> Result<Mount, String> {
    let mut mount = Mount {
        r#type: MountType::Volume.into(),
        ..Mount::default()
    };
    for field in &csv::fields(text)? {
        let (key, value) = match field.split_once('=') {
            Some((key, value)) => (key.trim(), Some(value)),
            None => (field.trim(), None),
        };
        let key = key.to_lowercase();
        if value.is_none() {
            match key.as_str() {
                "volume-nocopy" => mount.no_copy = true,
                "bind-create-src" => mount.create_source = true,
                "bind-nonrecursive" => "disabled".clone_into(&mut mount.bind_recursive),
                "readonly" | "ro" => mount.read_only = true,
                _ if !mount.volume_options.is_empty() => return Err(AFTER_OPTION.to_owned()),
                _ => return Err(format!("invalid field '{field}' must be a key=value pair")),
            }
            continue;
        }
        let value = value.unwrap_or_default().to_owned();
        match key.as_str() {
            "readonly" | "ro" => mount.read_only = truth(&key, &value)?,
            "type" => {
                let word = value.to_lowercase();
                let kind = MountType::from_word(&word);
                mount.set_type(kind.ok_or_else(|| format!("invalid mount type: {word}"))?);
            }
            "source" | "src" => mount.source = value,
            "target" | "dst" | "destination" => mount.target = value,
            "volume-nocopy" => {
                mount.no_copy = truth(&key, &value)?;
            }
            "bind-create-src" => mount.create_source = truth(&key, &value)?,
            "bind-nonrecursive" if truth(&key, &value)? => {
                "disabled".clone_into(&mut mount.bind_recursive);
            }
            "bind-nonrecursive" => {}
            "bind-recursive" => mount.bind_recursive = value,
            "consistency" => {
                (mount.shared, mount.consistency) = MountConsistency::parse(&value.to_lowercase())?
            }
            "volume-subpath" => mount.sub_path = value,
            "volume-driver" => mount.volume_driver = value,
            "volume-label" => mount.volume_labels.extend([key_value(&value)?]),
            "volume-opt" => mount.volume_options.extend([key_value(&value)?]),
            "bind-propagation" => mount.bind_propagation = value.to_lowercase(),
            "tmpfs-size" => {
                mount.tmpfs_size_bytes =
                    parse_size(&value).map_err(|_| format!("invalid value for {key}: {value}"))?;
            }
            "tmpfs-mode" => {
                mount.tmpfs_mode = u32::from_str_radix(&value, 8)
                    .map_err(|_| format!("invalid value for {key}: {value}"))?;
            }
            "tmpfs-options" => mount
                .apply_tmpfs_options(&value)
                .map_err(|option| format!("invalid tmpfs option {option:?}"))?,
            _ if !mount.volume_options.is_empty() => return Err(AFTER_OPTION.to_owned()),
            _ => return Err(format!("unexpected key '{key}' in '{field}'")),
        }
    }
    if mount.target.is_empty() {
        return Err("target is required".to_owned());
    }
    if mount.r#type() == MountType::Bind && mount.source.is_empty() {
        return Err("source is required when specifying a bind mount".to_owned());
    }
    let of_bind = mount.create_source
        || !mount.bind_recursive.is_empty()
        || !mount.bind_propagation.is_empty();
    if mount.r#type() != MountType::Bind && of_bind {
        return Err("bind options are only for mounts of type bind".to_owned());
    }
    let of_volume = mount.no_copy
        || !mount.sub_path.is_empty()
        || !mount.volume_driver.is_empty()
        || !mount.volume_labels.is_empty()
        || !mount.volume_options.is_empty();
    if mount.r#type() != MountType::Volume && of_volume {
        return Err("volume options are only for mounts of type volume".to_owned());
    }
    let of_tmpfs =
        mount.tmpfs_size_bytes != 0 || mount.tmpfs_mode != 0 || !mount.tmpfs_options.is_empty();
    if mount.r#type() != MountType::Tmpfs && of_tmpfs {
        return Err("tmpfs options are only for mounts of type tmpfs".to_owned());
    }
    Ok(mount)
}

fn truth(key: &str, value: &str) -> Result<bool, String> {
    match value {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(format!("invalid value for {key}: {value}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tmpfs_options_are_a_quoted_list() {
        let parsed = mount(r#"type=tmpfs,dst=/t,"tmpfs-options=exec,uid=7,size=1k""#).unwrap();
        assert_eq!(parsed.tmpfs_options, ["exec", "uid=7"]);
        assert_eq!(parsed.tmpfs_size_bytes, 1024);
        assert!(mount("type=tmpfs,dst=/t,tmpfs-options=fast").is_err());
        assert!(mount("dst=/t,tmpfs-options=exec").is_err());
    }
}
