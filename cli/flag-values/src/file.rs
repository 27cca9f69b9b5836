//! Parses `--secret` and `--config`.

use swarm_proto::v1::FileReference;

use super::csv;

/// Parses "password" or "source=password,target=/etc/key,uid=1000,gid=1000,mode=0400".
pub fn file_reference(text: &str) -> Result<FileReference, String> {
    let mut file = FileReference::default();
    if !text.contains(['=', ',']) {
        text.clone_into(&mut file.id);
    } else {
        for field in &csv::fields(text)? {
            let (key, value) = field
                .split_once('=')
                .ok_or_else(|| format!("invalid field '{field}' must be a key=value pair"))?;
            let number = || {
                value.parse().map_err(|_| {
                    format!(
                        "invalid {key} {value:?} in {text:?}: expected a number, e.g. {key}=1000"
                    )
                })
            };
            match key.to_lowercase().as_str() {
                "source" | "src" => value.clone_into(&mut file.id),
                "target" => value.clone_into(&mut file.target),
                "uid" => file.uid = number()?,
                "gid" => file.gid = number()?,
                "mode" => {
                    let mode = u32::from_str_radix(value, 8);
                    let mode = mode.map_err(|_| {
                        format!(
                            "invalid mode {value:?} in {text:?}: expected an octal number, e.g. mode=0400"
                        )
                    })?;
                    file.mode = Some(mode);
                }
                _ => {
                    return Err(format!(
                        "invalid field {key:?} in {text:?}: valid fields are source, target, uid, gid and mode"
                    ));
                }
            }
        }
    }
    match file.id.is_empty() {
        true => Err(format!("source is required in {text:?}")),
        false => Ok(file),
    }
}
