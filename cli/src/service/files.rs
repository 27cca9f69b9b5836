//! Applies the `--secret` and `--config` flags to the file references of a service. No I/O.

use std::collections::HashSet;

use swarm_flag_values::{each, file_reference};
use swarm_proto::v1::FileReference;

/// Parses the `--secret` or `--config` values of a new service, and rejects duplicate target paths.
/// `kind` is "secret" or "config".
pub fn references(texts: &[String], kind: &str) -> Result<Vec<FileReference>, String> {
    let files = each(texts, file_reference)?;
    let mut targets = HashSet::new();
    let target = |file: &FileReference| match file.target.as_str() {
        "" => file.id.clone(),
        target => target.to_owned(),
    };
    match files.iter().find(|file| !targets.insert(target(file))) {
        Some(twice) => Err(format!(
            "duplicate {kind} target for {} not allowed",
            twice.id
        )),
        None => Ok(files),
    }
}

/// Removes the references whose name or ID is in `gone`, then appends `add`.
pub fn change(
    files: &mut Vec<FileReference>,
    add: &[String],
    gone: &[String],
) -> Result<(), String> {
    files.retain(|file| !gone.contains(&file.name) && !gone.contains(&file.id));
    files.extend(each(add, file_reference)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_names_or_fields() {
        let plain = file_reference("password").unwrap();
        assert_eq!(
            (plain.id.as_str(), plain.target.as_str(), plain.mode),
            ("password", "", None)
        );
        let full = file_reference("source=key,target=/etc/key,uid=5,gid=6,mode=0400").unwrap();
        assert_eq!((full.uid, full.gid, full.mode), (5, 6, Some(0o400)));
        for (invalid, what) in [
            ("target=/a", "source"),
            ("source=a,colour=red", "colour"),
            ("source=a,mode=9", "octal"),
            ("source=a,uid=me", "uid"),
            ("a,b", "key=value"),
            ("", "source"),
        ] {
            let error = file_reference(invalid).unwrap_err();
            assert!(error.contains(what), "{error}");
        }
        let twice = ["key".to_owned(), "source=a,target=key".to_owned()];
        assert_eq!(
            references(&twice, "secret").unwrap_err(),
            "duplicate secret target for a not allowed"
        );
        let mut files = vec![FileReference {
            id: "1".into(),
            name: "old".into(),
            ..plain
        }];
        change(&mut files, &["new".into()], &["old".into()]).unwrap();
        assert_eq!(files.len(), 1);
    }
}
