//! The mount options of a tmpfs. `--tmpfs`, `--mount`, Compose files and Docker's API share them.

use crate::size;
use crate::v1::{Mount, MountType};

/// The flags that a tmpfs has unless an option overrides them.
const DEFAULTS: [&str; 3] = ["nosuid", "nodev", "noexec"];

/// The mount flags, grouped by the setting that they select. Within a group, the last one applies.
const FLAGS: [&[&str]; 12] = [
    &["ro", "rw"],
    &["suid", "nosuid"],
    &["dev", "nodev"],
    &["exec", "noexec"],
    &["sync", "async"],
    &["dirsync"],
    &["mand", "nomand"],
    &["atime", "noatime"],
    &["diratime", "nodiratime"],
    &["relatime", "norelatime"],
    &["strictatime", "nostrictatime"],
    &[
        "private",
        "rprivate",
        "shared",
        "rshared",
        "slave",
        "rslave",
        "unbindable",
        "runbindable",
    ],
];

/// Maximum length of one option, in bytes.
const OPTION_MAX: usize = 256;

/// Whether `option` is a valid entry of `Mount.tmpfs_options`, such as "exec" or "uid=1000".
pub(crate) fn is_option(option: &str) -> bool {
    let Some((key, value)) = option.split_once('=') else {
        return FLAGS.iter().any(|group| group.contains(&option));
    };
    let is_number = |text: &str| !text.starts_with('+') && text.parse::<u64>().is_ok();
    let is_amount = |text: &str| {
        let number = text.strip_suffix(|unit| "kKmMgGtTpPeE".contains(unit));
        is_number(number.unwrap_or(text))
    };
    let in_policy = |letter: char| letter.is_ascii_alphanumeric() || "=:-".contains(letter);
    let is_valid = match key {
        "size" => value
            .strip_suffix('%')
            .map_or_else(|| is_amount(value), is_number),
        "nr_inodes" | "nr_blocks" => is_amount(value),
        "mode" => u32::from_str_radix(value, 8).is_ok_and(|mode| mode <= 0o7777),
        // The kernel reserves the highest ID.
        "uid" | "gid" => value.parse::<u32>().is_ok_and(|id| id != u32::MAX),
        "mpol" => !value.is_empty() && value.chars().all(in_policy),
        _ => false,
    };
    is_valid && option.len() <= OPTION_MAX
}

/// Returns a name that all options for the same setting have in common.
fn setting(option: &str) -> &str {
    let key = option.split_once('=').map_or(option, |(key, _)| key);
    let group = FLAGS.iter().find(|group| group.contains(&key));
    group.map_or(key, |group| group[0])
}

/// Removes the options that `option` overrides.
fn remove_overridden(options: &mut Vec<String>, option: &str) {
    options.retain(|earlier| setting(earlier) != setting(option));
}

/// Parses a size with an optional sign. Nodes treat a negative tmpfs size as unset.
fn signed_size(text: &str) -> Option<i64> {
    match text.strip_prefix('-') {
        Some(magnitude) => size::parse(magnitude).map(|bytes| -bytes),
        None => size::parse(text.strip_prefix('+').unwrap_or(text)),
    }
}

impl Mount {
    /// Builds a tmpfs mount from options such as "size=64m,exec,uid=1000"; see
    /// [`Self::apply_tmpfs_options`].
    ///
    /// # Errors
    /// Returns the first option that is unknown or malformed.
    pub fn tmpfs<'a>(target: &str, options: &'a str) -> Result<Self, &'a str> {
        let mut mount = Self {
            r#type: MountType::Tmpfs.into(),
            target: target.to_owned(),
            ..Self::default()
        };
        mount.apply_tmpfs_options(options)?;
        Ok(mount)
    }

    /// Applies comma-separated tmpfs options. Does not check the ranges of size and mode.
    ///
    /// An option goes into `tmpfs_options` only if it is not a default and no other field can hold
    /// it, because nodes of earlier versions cannot run a task that uses that list.
    ///
    /// # Errors
    /// Returns the first option that is unknown or malformed.
    pub fn apply_tmpfs_options<'a>(&mut self, options: &'a str) -> Result<(), &'a str> {
        for option in options.split(',') {
            remove_overridden(&mut self.tmpfs_options, option);
            match option.split_once('=') {
                None if matches!(option, "" | "defaults") || DEFAULTS.contains(&option) => {}
                None if matches!(option, "ro" | "rw") => self.read_only = option == "ro",
                Some(("size", size)) if !size.ends_with('%') => {
                    self.tmpfs_size_bytes = signed_size(size).ok_or(option)?;
                }
                // In `tmpfs_mode`, 0 would select the default mode.
                Some(("mode", mode)) if u32::from_str_radix(mode, 8) != Ok(0) => {
                    self.tmpfs_mode = u32::from_str_radix(mode, 8).map_err(|_| option)?;
                }
                _ if is_option(option) => self.tmpfs_options.push(option.to_owned()),
                _ => return Err(option),
            }
        }
        Ok(())
    }

    /// Returns all options with which a node mounts this tmpfs, one for each setting.
    #[must_use]
    pub fn effective_tmpfs_options(&self) -> Vec<String> {
        let mode = match self.tmpfs_mode {
            0 => 0o1777,
            mode => mode & 0o7777,
        };
        let mut options = DEFAULTS.map(str::to_owned).to_vec();
        options.push(format!("mode={mode:o}"));
        if self.read_only {
            options.push("ro".to_owned());
        }
        if self.tmpfs_size_bytes > 0 {
            options.push(format!("size={}", self.tmpfs_size_bytes));
        }
        for option in &self.tmpfs_options {
            remove_overridden(&mut options, option);
            options.push(option.clone());
        }
        options
    }

    /// Whether device nodes or setuid programs work on this tmpfs.
    #[must_use]
    pub fn is_privileged_tmpfs(&self) -> bool {
        let is_privileged = |option: &String| matches!(option.as_str(), "dev" | "suid");
        self.effective_tmpfs_options().iter().any(is_privileged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn effective(options: &str) -> String {
        let mount = Mount::tmpfs("/t", options).unwrap();
        assert!(mount.tmpfs_options.iter().all(|option| is_option(option)));
        mount.effective_tmpfs_options().join(",")
    }

    #[test]
    fn size_mode_and_defaults_need_no_further_options() {
        let mount = Mount::tmpfs("/run", "size=1.5MiB,mode=1770,ro,exec,noexec,defaults").unwrap();
        assert_eq!(
            (mount.tmpfs_size_bytes, mount.tmpfs_mode),
            (3 << 19, 0o1770)
        );
        assert!(mount.read_only && mount.tmpfs_options.is_empty());
        assert_eq!(
            Mount::tmpfs("/run", "size=-1").unwrap().tmpfs_size_bytes,
            -1
        );
    }

    #[test]
    fn the_last_option_for_a_setting_applies() {
        for (options, expected) in [
            ("", "nosuid,nodev,noexec,mode=1777"),
            (
                "ro,rw,exec,uid=1,uid=1000",
                "nosuid,nodev,mode=1777,exec,uid=1000",
            ),
            (
                "size=1m,size=50%,mode=0",
                "nosuid,nodev,noexec,size=50%,mode=0",
            ),
            (
                "size=50%,size=1k,dev,suid",
                "noexec,mode=1777,size=1024,dev,suid",
            ),
            (
                "shared,rslave,nr_inodes=4k,mpol=bind:0-1",
                "nosuid,nodev,noexec,mode=1777,rslave,nr_inodes=4k,mpol=bind:0-1",
            ),
        ] {
            assert_eq!(effective(options), expected);
        }
    }

    #[test]
    fn unknown_and_malformed_options_are_rejected() {
        let all = "size=big size=% mode=9 ro=1 exec=1 uid uid=me gid=-1 nr_inodes=k mpol= bind rbind remount huge=always";
        for invalid in all.split(' ') {
            assert_eq!(Mount::tmpfs("/run", invalid), Err(invalid));
            assert!(!is_option(invalid), "{invalid}");
        }
        assert!(!is_option("uid=1,dev") && !is_option("mpol=local,suid"));
    }

    #[test]
    fn only_dev_and_suid_are_privileges() {
        let is_privileged = |options| Mount::tmpfs("/t", options).unwrap().is_privileged_tmpfs();
        assert!(is_privileged("dev") && is_privileged("nosuid,suid"));
        assert!(!is_privileged("exec,uid=0") && !is_privileged("dev,nodev"));
    }
}
