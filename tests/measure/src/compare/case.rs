//! Comparison cases: an image, flags, and arguments for the probe.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use swarm_tests::oci::images;

/// One comparison. What is in `tests/cases/*.toml` under `[[case]]`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Case {
    /// Letters, digits and `-`; unique.
    pub name: String,
    /// An image from `tests/cases/*.toml` or the lab. Defaults to the name of the case.
    #[serde(default)]
    pub image: String,
    /// Flags for `service create`, with shell quoting.
    #[serde(default)]
    pub flags: String,
    /// Arguments after the image. The probe takes fact groups and `then …`.
    #[serde(default)]
    pub args: String,
    /// Whether to run the image's entrypoint instead of the probe.
    #[serde(default)]
    pub own_entrypoint: bool,
    /// Whether to also compare standard output and standard error.
    #[serde(default)]
    pub output: bool,
    /// Whether to stop the container once its facts contain `ready = true`.
    #[serde(default)]
    pub stop: bool,
    /// Whether Docker must use `service create` instead of `run`, for service-only features.
    #[serde(default)]
    pub service: bool,
    /// Whether `--quick` includes the case.
    #[serde(default)]
    pub quick: bool,
    /// Whether the case takes minutes and therefore runs only when named.
    #[serde(default)]
    pub slow: bool,
    /// Another case whose Docker result is expected, if Docker cannot run this case.
    pub like: Option<String>,
    /// Expected values of facts for which the installed Docker Engine is too old.
    #[serde(default)]
    pub right: BTreeMap<String, String>,
    /// Evidence for `like` or `right`.
    pub source: Option<String>,
}

#[derive(Deserialize)]
struct File {
    #[serde(default)]
    case: Vec<Case>,
    // Read by `images`.
    #[serde(default, rename = "image")]
    _image: Vec<toml::Value>,
}

impl Case {
    fn complete(mut self) -> Self {
        if self.image.is_empty() {
            self.image = self.name.clone();
        }
        self
    }

    /// The flags, split as a shell would.
    ///
    /// # Errors
    /// Fails if a quote is not closed.
    pub fn flags(&self) -> Result<Vec<String>> {
        shlex::split(&self.flags).with_context(|| format!("flags of {}: an open quote", self.name))
    }

    /// The arguments after the image, split as a shell would.
    ///
    /// # Errors
    /// Fails if a quote is not closed.
    pub fn args(&self) -> Result<Vec<String>> {
        shlex::split(&self.args).with_context(|| format!("args of {}: an open quote", self.name))
    }
}

/// All cases of a directory, in the order of its files.
///
/// # Errors
/// Fails if a file cannot be read, or two cases have one name.
pub fn read(dir: &Path) -> Result<Vec<Case>> {
    let mut cases: Vec<Case> = Vec::new();
    for path in images::case_files(dir)? {
        let text = std::fs::read_to_string(&path)?;
        let file: File = toml::from_str(&text).with_context(|| path.display().to_string())?;
        cases.extend(file.case.into_iter().map(Case::complete));
    }
    let mut names = std::collections::BTreeSet::new();
    for case in &cases {
        let good = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        ensure!(
            case.name.bytes().all(good) && case.name.len() <= 50,
            "invalid case name: {}",
            case.name
        );
        ensure!(
            names.insert(&case.name),
            "two cases are called {}",
            case.name
        );
        let explained = case.source.is_some() || (case.like.is_none() && case.right.is_empty());
        ensure!(
            explained,
            "{} sets `like` or `right` but has no `source`",
            case.name
        );
    }
    Ok(cases)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_case_has_its_image_and_its_model() -> Result<()> {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cases");
        let cases = read(&dir)?;
        let images = images::read(&dir)?;
        let mut known: BTreeSet<&str> = ["busybox", "nginx"].into();
        for image in &images {
            // In the order in which they are made.
            for needed in image.needs() {
                assert!(known.contains(needed), "{} needs {needed}", image.name);
            }
            assert!(
                known.insert(&image.name),
                "two images are called {}",
                image.name
            );
        }
        let names: BTreeSet<&str> = cases.iter().map(|case| case.name.as_str()).collect();
        for case in &cases {
            assert!(
                known.contains(case.image.as_str()),
                "{} has no image",
                case.name
            );
            assert!(
                case.like.as_deref().is_none_or(|like| names.contains(like)),
                "{}",
                case.name
            );
            case.flags()?;
            case.args()?;
        }
        assert!(cases.len() >= 150);
        Ok(())
    }
}
