//! The daemon's settings: command line and `/etc/swarm/swarmd.toml`.
//!
//! All values are validated, and all errors reported together, before anything starts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use nix::unistd::{AccessFlags, access};
use serde::Deserialize;
use swarm_proto::v1::GenericResource;

/// The configuration file, unless the user names another.
const DEFAULT_PATH: &str = "/etc/swarm/swarmd.toml";

/// The swarm node daemon. Runs the agent on every node, and the manager on manager nodes.
#[derive(Clone, Debug, Parser)]
#[command(name = "swarmd", version)]
pub struct Args {
    /// Directory for persistent state: identity, Raft log, images, containers
    #[arg(long, default_value = "/var/lib/swarm", env = "SWARM_DATA_DIR")]
    pub data_dir: PathBuf,
    /// Directory for runtime state that need not survive a reboot: sockets, namespaces
    #[arg(long, default_value = "/run/swarm", env = "SWARM_RUN_DIR")]
    pub run_dir: PathBuf,
    /// Configuration file; only the default one may be absent
    #[arg(long, default_value = DEFAULT_PATH, env = "SWARM_CONFIG")]
    pub config: PathBuf,
    /// Log in JSON format, one object per line
    #[arg(long)]
    pub log_json: bool,
    /// Validate the configuration file, report all errors, and exit
    #[arg(long)]
    pub check_config: bool,
    /// Stop a running swarmd and all containers on this node, remove its networks, and exit; for
    /// use before removing swarmd
    #[arg(long)]
    pub down: bool,
    /// Withdraw this node's tasks, stop all containers, and exit; for use when the host shuts down
    #[arg(long, conflicts_with = "down")]
    pub shutdown: bool,
    /// Print the feature level of this build and exit
    #[arg(long)]
    pub feature_level: bool,
}

/// A duration of at most ten years, such as "36h" or "7d".
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(try_from = "String")]
pub struct Age(pub Duration);

impl TryFrom<String> for Age {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        const DAYS_MAX: u64 = 3650;
        text.parse::<jiff::Span>().ok()
            .and_then(|span| span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()).ok())
            .and_then(|age| Duration::try_from(age).ok())
            .filter(|age| age.as_secs() <= DAYS_MAX * 24 * 3600)
            .map(Self)
            .ok_or_else(|| format!("{text:?} is invalid: expected a duration from 0s to {DAYS_MAX}d, such as \"36h\""))
    }
}

/// The contents of the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct File {
    /// Registries that need neither a trusted certificate nor TLS: host:port, or a network.
    pub insecure_registries: Vec<String>,
    /// Mirrors to try before Docker Hub: "http://host:port".
    pub registry_mirrors: Vec<String>,
    /// Credential helpers by registry: a path, or NAME for `docker-credential-NAME`.
    pub credential_helpers: std::collections::BTreeMap<String, String>,
    /// Directories with CDI device specs, for `--gpus`; default /etc/cdi and /var/run/cdi.
    pub cdi_spec_dirs: Option<Vec<std::path::PathBuf>>,
    /// Directory with the sockets of volume plugins; default /run/docker/plugins.
    pub volume_plugin_dir: Option<PathBuf>,
    /// "builtin" (default), or the path of crun or runc.
    pub oci_runtime: Option<String>,
    /// Parent cgroup of all containers; default "/swarm".
    pub cgroup_parent: Option<String>,
    /// Size at which a container's log file is rotated, in bytes; default 10 MiB.
    pub log_max_size: Option<u64>,
    /// Log files kept per container; default 5.
    pub log_max_files: Option<u32>,
    /// How long the log of an ended task is kept; default "7d".
    pub log_retention: Option<Age>,
    /// Total size of the logs of ended tasks, in bytes; default 1 GiB.
    pub log_retention_size: Option<u64>,
    /// Whether swarmd answers at /var/run/docker.sock: "auto" (default), "tasks" or "off".
    pub docker_socket: swarm_docker::listen::link::Mode,
    /// Address for the Docker API over TLS, such as "0.0.0.0:2376"; disabled by default.
    pub docker_listen: Option<std::net::SocketAddr>,
    /// Address for the cluster-wide Docker API over TLS, such as "0.0.0.0:3376".
    pub cluster_listen: Option<std::net::SocketAddr>,
    /// Address for Prometheus metrics over HTTP, such as "127.0.0.1:9323"; disabled by default.
    pub metrics_listen: Option<std::net::SocketAddr>,
    /// TLS certificate (PEM) of the dashboard; by default the node generates one.
    pub dashboard_certificate: Option<PathBuf>,
    /// Private key for `dashboard_certificate`.
    pub dashboard_key: Option<PathBuf>,
    /// Extra names and addresses for the server certificate of both Docker API listeners.
    pub docker_names: Vec<String>,
    /// TCP port on which this node receives moved volumes; default 0, for any free port.
    pub volume_port: u16,
    /// Address on which this node serves routes: an IP address, or "off"; default all addresses.
    pub https_listen: HttpsListen,
    /// Labels of this node, for constraints `engine.labels.x`.
    pub engine_labels: std::collections::HashMap<String, String>,
    /// Resources that tasks reserve exclusively: "gpu=UUID" for a named one, "ssd=3" for a count.
    pub generic_resources: Vec<String>,
}

/// The value of `https-listen`; `None` = off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "String")]
pub struct HttpsListen(pub Option<std::net::IpAddr>);

impl Default for HttpsListen {
    fn default() -> Self {
        Self(Some(std::net::Ipv6Addr::UNSPECIFIED.into()))
    }
}

impl TryFrom<String> for HttpsListen {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.as_str() {
            "off" => Ok(Self(None)),
            addr => addr
                .parse()
                .map(|addr| Self(Some(addr)))
                .map_err(|_| "expected an IP address without a port, or \"off\""),
        }
    }
}

/// Parses the entries of `generic-resources`, which must already be validated.
#[must_use]
pub fn generic_resources(lines: &[String]) -> Vec<GenericResource> {
    let mut found: Vec<GenericResource> = Vec::new();
    for (kind, value) in lines.iter().filter_map(|line| line.split_once('=')) {
        let at = found.iter().position(|known| known.kind == kind);
        let at = at.unwrap_or_else(|| {
            found.push(GenericResource {
                kind: kind.to_owned(),
                ..GenericResource::default()
            });
            found.len() - 1
        });
        match value.parse::<u64>() {
            Ok(count) => found[at].count += count,
            Err(_) => found[at].names.push(value.to_owned()),
        }
    }
    found
}

fn missing(key: &str, path: Option<&Path>, flags: AccessFlags) -> Option<String> {
    let error = access(path?, flags).err()?;
    Some(format!("{key}: {}: {}", path?.display(), error.desc()))
}

/// Describes a syntax error by its place. The parser's own format quotes the line, which may hold a
/// password or a key.
fn syntax_error(text: &str, error: &toml::de::Error) -> String {
    let at = error.span().map_or(0, |span| span.start);
    let before = text.get(..at).unwrap_or(text);
    let line = 1 + before.matches('\n').count();
    let column = 1 + before.chars().rev().take_while(|c| *c != '\n').count();
    format!(
        "invalid TOML at line {line}, column {column}: {}",
        error.message()
    )
}

/// An error in loading the configuration file.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error(
        "cannot read {path}: {source}; make that file readable, or name another with --config or SWARM_CONFIG"
    )]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The file has invalid values.
    #[error("{path}: {problems}")]
    Invalid {
        /// The file.
        path: PathBuf,
        /// All validation errors, one per line.
        problems: String,
    },
}

impl File {
    /// Reads the file. Without a file at the default path, yields the defaults.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has invalid values; the error lists all of them.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::read(path, |file| file.missing_runtime().into_iter().collect())
    }

    /// Like [`File::load`], but also checks that the dashboard's certificate and key are readable.
    /// Startup skips that check, because `swarmd` can run without those files.
    ///
    /// # Errors
    /// Fails like [`File::load`], or if one of those files is unreadable.
    pub fn check(path: &Path) -> Result<Self, ConfigError> {
        Self::read(path, Self::missing_files)
    }

    fn read(path: &Path, more: impl Fn(&Self) -> Vec<String>) -> Result<Self, ConfigError> {
        match std::fs::read_to_string(path) {
            Ok(text) => Self::parse_with(&text, more).map_err(|problems| ConfigError::Invalid {
                path: path.to_owned(),
                problems: swarm_text::secrets::mask(&problems).into_owned(),
            }),
            Err(_) if path == Path::new(DEFAULT_PATH) && swarm_text::is_absent(path) => {
                Ok(Self::default())
            }
            Err(source) => Err(ConfigError::Read {
                path: path.to_owned(),
                source,
            }),
        }
    }

    /// Returns an error message if the configured OCI runtime is not executable. Without this
    /// check, the problem would only show up as a failure of every task.
    fn missing_runtime(&self) -> Option<String> {
        let path = self.oci_runtime.as_deref().map(Path::new);
        missing(
            "oci-runtime",
            path.filter(|path| path.is_absolute()),
            AccessFlags::X_OK,
        )
    }

    fn missing_files(&self) -> Vec<String> {
        let dashboard = [
            ("dashboard-certificate", &self.dashboard_certificate),
            ("dashboard-key", &self.dashboard_key),
        ];
        let dashboard =
            dashboard.map(|(key, path)| missing(key, path.as_deref(), AccessFlags::R_OK));
        dashboard
            .into_iter()
            .chain([self.missing_runtime()])
            .flatten()
            .collect()
    }

    /// Parses and validates `text`. `more` adds checks that depend on the host.
    pub(crate) fn parse_with(
        text: &str,
        more: impl Fn(&Self) -> Vec<String>,
    ) -> Result<Self, String> {
        let all: toml::Table = toml::from_str(text).map_err(|error| syntax_error(text, &error))?;
        let mut problems = Vec::new();
        // Deserialize each key separately, so that one invalid key does not hide the others.
        let mut good = toml::Table::new();
        for (key, value) in all {
            let alone = toml::Table::from_iter([(key.clone(), value.clone())]);
            match alone.try_into::<Self>() {
                Ok(_) => drop(good.insert(key, value)),
                Err(error) => problems.push(format!("{key}: {}", error.message())),
            }
        }
        let file: Self = good
            .try_into()
            .map_err(|error: toml::de::Error| error.to_string())?;
        file.check_registries(&mut problems);
        file.check_values(&mut problems);
        file.check_listeners(&mut problems);

        problems.extend(more(&file));
        if problems.is_empty() {
            Ok(file)
        } else {
            Err(problems.join("\n"))
        }
    }

    fn check_registries(&self, problems: &mut Vec<String>) {
        for registry in &self.insecure_registries {
            let is_network = registry.parse::<ipnet::IpNet>().is_ok();
            if registry.is_empty() || (registry.contains('/') && !is_network) {
                problems.push(format!(
                    "insecure-registries: {registry:?} is invalid: expected host, host:port or a network such as 10.0.0.0/8"
                ));
            }
        }
        for (registry, name) in &self.credential_helpers {
            if name.is_empty()
                || name.contains('/') != name.starts_with('/')
                || registry.contains('/')
            {
                problems.push(format!(
                    "credential-helpers: {registry:?} = {name:?} is invalid: expected \
                     \"host:port\" = \"NAME\" (runs docker-credential-NAME) or an absolute path"
                ));
            }
        }
        for mirror in &self.registry_mirrors {
            let host = ["http://", "https://"]
                .iter()
                .find_map(|scheme| mirror.strip_prefix(scheme));
            if host.is_none_or(|host| host.is_empty() || host.contains([' ', '?', '#'])) {
                problems.push(format!(
                    "registry-mirrors: {:?} is invalid: expected http://host:port or https://host:port",
                    swarm_text::secrets::mask_address(mirror)
                ));
            }
        }
    }

    /// Checks the ranges and formats of the other settings.
    fn check_values(&self, problems: &mut Vec<String>) {
        if let Some(runtime) = &self.oci_runtime
            && runtime != "builtin"
            && !runtime.starts_with('/')
        {
            problems.push(format!(
                "oci-runtime: {runtime:?} is neither \"builtin\" nor an absolute path"
            ));
        }
        for name in &self.docker_names {
            if !swarm_identity::docker::is_server_name(name) {
                problems.push(format!(
                    "docker-names: {name:?} is not a valid hostname or IP address"
                ));
            }
        }
        if self.dashboard_certificate.is_some() != self.dashboard_key.is_some() {
            problems.push("dashboard-certificate, dashboard-key: set both or neither".to_owned());
        }
        if self.docker_names.len() > 32 {
            problems.push("docker-names: at most 32 names are allowed".to_owned());
        }
        if let Some(parent) = &self.cgroup_parent
            && (!parent.starts_with('/') || parent.split('/').any(|part| part == ".."))
        {
            problems.push(format!("cgroup-parent: {parent:?} is not an absolute path"));
        }
        if self.log_max_size.is_some_and(|size| size < 64 << 10) {
            problems.push("log-max-size: must be at least 64 KiB".to_owned());
        }
        if self.log_retention_size.is_some_and(|size| size < 64 << 10) {
            problems.push("log-retention-size: must be at least 64 KiB".to_owned());
        }
        if self.log_max_files == Some(0) {
            problems.push("log-max-files: must be at least 1".to_owned());
        }
        for line in &self.generic_resources {
            let good = |part: &str| {
                let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:".contains(c);
                !part.is_empty() && part.chars().all(plain)
            };
            if !line
                .split_once('=')
                .is_some_and(|(kind, value)| good(kind) && good(value) && !value.starts_with('-'))
            {
                problems.push(format!(
                    "generic-resources: {line:?} is invalid: expected KIND=NAME or KIND=COUNT, such as \"ssd=3\""
                ));
            }
        }
    }

    /// Checks that no two listeners use one port.
    fn check_listeners(&self, problems: &mut Vec<String>) {
        let listens = [
            ("docker-listen", self.docker_listen),
            ("cluster-listen", self.cluster_listen),
            ("metrics-listen", self.metrics_listen),
        ];
        for (at, (key, own)) in listens.into_iter().enumerate() {
            for (other_key, other) in &listens[..at] {
                if let (Some(own), Some(other)) = (own, other)
                    && own.port() == other.port()
                    && (own == *other || own.ip().is_unspecified() || other.ip().is_unspecified())
                {
                    problems.push(format!(
                        "{key}: port {} is also used by {other_key}",
                        own.port()
                    ));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<File, String> {
        File::parse_with(text, |_| Vec::new())
    }

    #[test]
    fn missing_files_are_reported_with_other_errors() {
        let text = r#"
            oci-runtime = "/nowhere"
            dashboard-certificate = "/nowhere"
            dashboard-key = "/nowhere"
            generic-resources = ["ssd=-3"]
            docker-listen = "0.0.0.0:2376"
            metrics-listen = "127.0.0.1:2376"
        "#;
        let problems = File::parse_with(text, File::missing_files).unwrap_err();
        assert_eq!(problems.lines().count(), 5, "{problems}");
    }

    #[test]
    fn an_empty_file_has_the_defaults() {
        assert_eq!(parse("").unwrap(), File::default());
    }

    #[test]
    fn log_retention_is_a_bounded_duration() {
        let age =
            |text: &str| parse(&format!("log-retention = {text:?}")).map(|file| file.log_retention);
        assert_eq!(
            age("2d").unwrap(),
            Some(Age(Duration::from_secs(48 * 3600)))
        );
        for bad in ["", "7", "-1h", "3651d", "soon"] {
            assert!(
                age(bad).unwrap_err().contains("expected a duration"),
                "{bad}"
            );
        }
        assert!(parse("log-retention-size = 1").is_err());
    }

    #[test]
    fn every_bad_value_is_reported() {
        let problems = parse(
            "insecure-registries = [\"http://a/\"]\nregistry-mirrors = [\"a\"]\noci-runtime = \"crun\"\ncgroup-parent = \"x\"\ndocker-names = [\"a b\"]\nlog-max-files = 0\n",
        )
        .unwrap_err();
        assert_eq!(problems.lines().count(), 6, "{problems}");
        let problems = parse(
            "log-max-files = \"many\"\ninsecure-registry = []\nlog-max-size = 1\ndocker-listen = \"x\"\n",
        )
        .unwrap_err();
        assert_eq!(problems.lines().count(), 4, "{problems}");
        assert!(
            problems.contains("insecure-registry: unknown field"),
            "{problems}"
        );
    }

    #[test]
    fn a_missing_runtime_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("swarmd.toml");
        let text = |runtime: &str| format!("oci-runtime = \"{runtime}\"\n");
        std::fs::write(&path, text("/nowhere/crun")).unwrap();
        let error = File::load(&path).unwrap_err().to_string();
        assert!(
            error.ends_with("oci-runtime: /nowhere/crun: No such file or directory"),
            "{error}"
        );
        std::fs::write(&path, text("/bin/sh")).unwrap();
        assert!(File::load(&path).is_ok());
    }

    #[test]
    fn a_named_file_must_exist() {
        let dir = tempfile::tempdir().unwrap();
        let error = File::load(&dir.path().join("typo.toml")).unwrap_err();
        assert!(error.to_string().contains("typo.toml: No such file"));
    }

    #[test]
    fn an_unknown_key_is_refused() {
        assert!(parse("insecure-registry = []").is_err());
    }
}
