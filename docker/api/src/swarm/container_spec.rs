//! The container settings of a task. The protobuf model divides them between `ContainerSpec` and
//! `HostOptions`.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use swarm_proto::defaults::FILE_MODE;
use swarm_proto::host::SecurityOption;
use swarm_proto::v1;

use crate::common::{ConvertError, HealthConfig, Mount, Ulimit, reject_if_set};
use crate::serialize::{is_default, non_default};
use crate::time::{nanos, span};

/// A task's container settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSpec {
    pub image: String,
    #[serde(skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub command: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub args: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub hostname: String,
    #[serde(skip_serializing_if = "is_default")]
    pub env: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub dir: String,
    #[serde(skip_serializing_if = "is_default")]
    pub user: String,
    #[serde(skip_serializing_if = "is_default")]
    pub groups: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub init: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: String,
    #[serde(rename = "TTY", skip_serializing_if = "is_default")]
    pub tty: bool,
    /// Unsupported; rejected unless empty.
    #[serde(skip_serializing)]
    pub open_stdin: Value,
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: Vec<Mount>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_grace_period: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<HealthConfig>,
    #[serde(skip_serializing_if = "is_default")]
    pub hosts: Vec<String>,
    #[serde(rename = "DNSConfig", skip_serializing_if = "Option::is_none")]
    pub dns_config: Option<DnsConfig>,
    #[serde(skip_serializing_if = "is_default")]
    pub secrets: Vec<FileReference>,
    #[serde(skip_serializing_if = "is_default")]
    pub configs: Vec<FileReference>,
    #[serde(skip_serializing_if = "is_default")]
    pub capability_add: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub capability_drop: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub privileges: Privileges,
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub ulimits: Vec<Ulimit>,
    #[serde(skip_serializing_if = "is_default")]
    pub oom_score_adj: i32,
    pub isolation: String,
    /// Extension: the size of `/dev/shm`, in bytes.
    #[serde(skip_deserializing, skip_serializing_if = "is_default")]
    pub shm_size: i64,
    /// Extension: `--pull`.
    #[serde(skip_deserializing, skip_serializing_if = "is_default")]
    pub pull_policy: String,
    /// Extension: `--privileged`.
    #[serde(skip_deserializing, skip_serializing_if = "is_default")]
    pub privileged: bool,
    /// Extension: all security options, including those that `Privileges` cannot express. A
    /// request that has any is rejected.
    #[serde(skip_serializing_if = "is_default")]
    pub security_opt: Vec<String>,
    /// Extension: `--device`.
    #[serde(skip_deserializing, skip_serializing_if = "is_default")]
    pub devices: Vec<Device>,
}

/// A container's DNS settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DnsConfig {
    #[serde(skip_serializing_if = "is_default")]
    pub nameservers: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub search: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub options: Vec<String>,
}

/// A host device in a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Device {
    pub path_on_host: String,
    pub path_in_container: String,
    pub cgroup_permissions: String,
}

impl ContainerSpec {
    pub(super) fn new(spec: &v1::ContainerSpec, host: &v1::HostOptions) -> Self {
        let dns = DnsConfig {
            nameservers: spec.dns_nameservers.clone(),
            search: spec.dns_search.clone(),
            options: spec.dns_options.clone(),
        };
        Self {
            image: spec.image.clone(),
            labels: spec.labels.clone(),
            command: spec.command.clone(),
            args: spec.args.clone(),
            hostname: spec.hostname.clone(),
            env: spec.env.clone(),
            dir: spec.dir.clone(),
            user: spec.user.clone(),
            groups: spec.groups.clone(),
            init: spec.init.then_some(true),
            stop_signal: spec.stop_signal.clone(),
            tty: spec.tty,
            read_only: spec.read_only,
            mounts: spec.mounts.iter().map(Into::into).collect(),
            stop_grace_period: spec.stop_grace_period.as_ref().map(nanos),
            healthcheck: spec.healthcheck.as_ref().map(Into::into),
            hosts: spec.hosts.iter().map(|host| hosts_line(host)).collect(),
            dns_config: non_default(dns),
            secrets: spec.secrets.iter().map(FileReference::secret).collect(),
            configs: spec.configs.iter().map(FileReference::config).collect(),
            capability_add: spec.capability_add.clone(),
            capability_drop: spec.capability_drop.clone(),
            privileges: Privileges::new(&host.security_options),
            sysctls: host.sysctls.clone(),
            ulimits: host.ulimits.iter().map(Into::into).collect(),
            oom_score_adj: host.oom_score_adj,
            isolation: "default".to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn extended(spec: &v1::ContainerSpec, host: &v1::HostOptions) -> Self {
        let devices = host.devices.iter().map(|device| Device {
            path_on_host: device.path_on_host.clone(),
            path_in_container: device.path_in_container.clone(),
            cgroup_permissions: device.access.clone(),
        });
        let mut extended = Self {
            init: Some(spec.init),
            shm_size: host.shm_size,
            pull_policy: spec.pull_policy().word().to_owned(),
            privileged: host.privileged,
            security_opt: host.security_options.clone(),
            devices: devices.collect(),
            ..Self::new(spec, host)
        };
        extended.dns_config.get_or_insert_default();
        extended
    }
}

impl TryFrom<&ContainerSpec> for v1::HostOptions {
    type Error = ConvertError;

    fn try_from(spec: &ContainerSpec) -> Result<Self, ConvertError> {
        Ok(Self {
            security_options: spec.privileges.security_options()?,
            ulimits: spec.ulimits.iter().cloned().map(Into::into).collect(),
            sysctls: spec.sysctls.clone(),
            oom_score_adj: spec.oom_score_adj,
            ..Self::default()
        })
    }
}

impl TryFrom<ContainerSpec> for v1::ContainerSpec {
    type Error = ConvertError;

    fn try_from(spec: ContainerSpec) -> Result<Self, ConvertError> {
        reject_if_set("OpenStdin of a service", &spec.open_stdin)?;
        if !spec.security_opt.is_empty() {
            return Err(ConvertError::unsupported(
                "SecurityOpt of a service (use Privileges)",
            ));
        }
        if !matches!(spec.isolation.as_str(), "" | "default") {
            return Err(ConvertError::unsupported(format!(
                "isolation {:?}",
                spec.isolation
            )));
        }
        let dns = spec.dns_config.unwrap_or_default();
        let mounts = spec.mounts.into_iter().map(TryInto::try_into);
        let files = |files: Vec<FileReference>| {
            files
                .into_iter()
                .map(TryInto::try_into)
                .collect::<Result<_, ConvertError>>()
        };
        Ok(Self {
            image: spec.image,
            labels: spec.labels,
            command: spec.command,
            args: spec.args,
            hostname: spec.hostname,
            env: spec.env,
            dir: spec.dir,
            user: spec.user,
            groups: spec.groups,
            tty: spec.tty,
            read_only: spec.read_only,
            mounts: mounts.collect::<Result<_, _>>()?,
            stop_signal: spec.stop_signal,
            stop_grace_period: spec.stop_grace_period.map(span),
            healthcheck: spec.healthcheck.map(TryInto::try_into).transpose()?,
            init: spec.init.unwrap_or_default(),
            capability_add: spec.capability_add,
            capability_drop: spec.capability_drop,
            hosts: spec
                .hosts
                .iter()
                .flat_map(|line| host_entries(line))
                .collect(),
            dns_nameservers: dns.nameservers,
            dns_search: dns.search,
            dns_options: dns.options,
            secrets: files(spec.secrets)?,
            configs: files(spec.configs)?,
            pull_auth: None,
            image_restricted: false,
            image_in_cluster: false,
            pull_policy: 0,
        })
    }
}

/// Converts "a:1.2.3.4" to the hosts line "1.2.3.4 a".
fn hosts_line(entry: &str) -> String {
    match entry.split_once(':') {
        Some((name, address)) => format!("{address} {name}"),
        None => entry.to_owned(),
    }
}

/// Converts the hosts line "1.2.3.4 a b" to "a:1.2.3.4" and "b:1.2.3.4".
pub(super) fn host_entries(line: &str) -> Vec<String> {
    let mut words = line.split_whitespace();
    let address = words.next().unwrap_or_default();
    let entries: Vec<String> = words.map(|name| format!("{name}:{address}")).collect();
    if entries.is_empty() {
        // Pass a malformed line on unchanged, so that the managers reject it.
        return vec![line.to_owned()];
    }
    entries
}

/// A container's security settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Privileges {
    /// Unsupported; rejected unless empty.
    #[serde(skip_serializing)]
    pub credential_spec: Value,
    /// Unsupported; rejected unless it sets only `Disable`.
    #[serde(rename = "SELinuxContext", skip_serializing)]
    pub selinux_context: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seccomp: Option<SecurityProfile>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_armor: Option<SecurityProfile>,
    #[serde(skip_serializing_if = "is_default")]
    pub no_new_privileges: bool,
}

/// A seccomp or AppArmor profile.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SecurityProfile {
    pub mode: String,
    /// The JSON of the seccomp mode "custom", in Base64.
    #[serde(skip_serializing_if = "is_default")]
    pub profile: String,
}

impl SecurityProfile {
    fn with_mode(mode: &str) -> Self {
        Self {
            mode: mode.to_owned(),
            ..Self::default()
        }
    }

    /// Returns the value of the security option `name`; `None` for the default profile.
    fn option_value(&self, name: &str) -> Result<Option<String>, ConvertError> {
        match (name, self.mode.as_str()) {
            ("seccomp", "custom") => {
                let json = BASE64.decode(&self.profile).ok();
                let json = json.and_then(|it| serde_json::from_slice::<Value>(&it).ok());
                let json = json.filter(Value::is_object).ok_or_else(|| {
                    ConvertError::invalid(
                        "a custom seccomp Profile must be a JSON object in Base64",
                    )
                })?;
                Ok(Some(json.to_string()))
            }
            _ if !self.profile.is_empty() => Err(ConvertError::invalid(
                "a Profile is applied only with the seccomp Mode \"custom\"",
            )),
            (_, "" | "default") => Ok(None),
            (_, "unconfined" | "disabled") => Ok(Some("unconfined".to_owned())),
            (_, other) => Err(ConvertError::unsupported(format!(
                "{name} profile mode {other:?} (use default or unconfined)"
            ))),
        }
    }
}

impl Privileges {
    fn new(security_options: &[String]) -> Self {
        let mut privileges = Self::default();
        for option in security_options
            .iter()
            .filter_map(|it| SecurityOption::parse(it))
        {
            match option {
                SecurityOption::NoNewPrivileges(true) => privileges.no_new_privileges = true,
                SecurityOption::SeccompUnconfined => {
                    privileges.seccomp = Some(SecurityProfile::with_mode("unconfined"));
                }
                SecurityOption::SeccompProfile(json) => {
                    privileges.seccomp = Some(SecurityProfile {
                        mode: "custom".to_owned(),
                        profile: BASE64.encode(json),
                    });
                }
                SecurityOption::AppArmor("unconfined") => {
                    privileges.app_armor = Some(SecurityProfile::with_mode("disabled"));
                }
                _ => {}
            }
        }
        privileges
    }

    /// Whether Docker's API has a field for a security option.
    pub(super) fn can_express(option: &String) -> bool {
        Self::new(std::slice::from_ref(option)) != Self::default()
    }

    fn security_options(&self) -> Result<Vec<String>, ConvertError> {
        reject_if_set("CredentialSpec", &self.credential_spec)?;
        // `Disable` is accepted: this engine never applies SELinux labels anyway.
        let mut context = self.selinux_context.clone();
        if let Some(context) = context.as_object_mut() {
            context.retain(|key, _| !key.eq_ignore_ascii_case("Disable"));
        }
        reject_if_set("SELinuxContext", &context)?;
        let mut options = Vec::new();
        if self.no_new_privileges {
            options.push("no-new-privileges".to_owned());
        }
        for (name, profile) in [("seccomp", &self.seccomp), ("apparmor", &self.app_armor)] {
            if let Some(profile) = profile
                && let Some(value) = profile.option_value(name)?
            {
                options.push(format!("{name}={value}"));
            }
        }
        Ok(options)
    }
}

/// A reference to a secret or to a config.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FileReference {
    pub file: FileTarget,
    /// Unsupported; rejected unless empty.
    #[serde(skip_serializing)]
    pub runtime: Value,
    #[serde(rename = "SecretID", skip_serializing_if = "Option::is_none")]
    pub secret_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_name: Option<String>,
    #[serde(rename = "ConfigID", skip_serializing_if = "Option::is_none")]
    pub config_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_name: Option<String>,
}

/// The path, owner and mode of a secret or config in the container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FileTarget {
    pub name: String,
    #[serde(rename = "UID")]
    pub uid: String,
    #[serde(rename = "GID")]
    pub gid: String,
    pub mode: Option<u32>,
}

impl FileReference {
    fn secret(file: &v1::FileReference) -> Self {
        Self {
            file: file.into(),
            secret_id: Some(file.id.clone()),
            secret_name: Some(file.name.clone()),
            ..Self::default()
        }
    }

    fn config(file: &v1::FileReference) -> Self {
        Self {
            file: file.into(),
            config_id: Some(file.id.clone()),
            config_name: Some(file.name.clone()),
            ..Self::default()
        }
    }
}

impl From<&v1::FileReference> for FileTarget {
    fn from(file: &v1::FileReference) -> Self {
        Self {
            name: file.target.clone(),
            uid: file.uid.to_string(),
            gid: file.gid.to_string(),
            mode: Some(file.mode.unwrap_or(FILE_MODE)),
        }
    }
}

impl TryFrom<FileReference> for v1::FileReference {
    type Error = ConvertError;

    fn try_from(reference: FileReference) -> Result<Self, ConvertError> {
        reject_if_set("a runtime config", &reference.runtime)?;
        let number = |what: &str, text: &str| match text {
            "" => Ok(0),
            text => text.parse().map_err(|_| {
                ConvertError::invalid(format!("invalid {what} {text:?}: expected a number"))
            }),
        };
        let either = |secret: Option<String>, config: Option<String>| {
            secret
                .filter(|text| !text.is_empty())
                .or(config)
                .unwrap_or_default()
        };
        Ok(Self {
            id: either(reference.secret_id, reference.config_id),
            name: either(reference.secret_name, reference.config_name),
            target: reference.file.name,
            uid: number("UID", &reference.file.uid)?,
            gid: number("GID", &reference.file.gid)?,
            mode: reference.file.mode,
        })
    }
}
