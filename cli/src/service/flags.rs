//! The flags of `service create` and `service update`, and the parts of a spec
//! that are written as one argument. Parsing here, meaning in [`super::spec`]. Pure.

use std::net::Ipv4Addr;
use std::time::Duration;

use swarm_proto::v1::{
    Mount, MountType, NetworkAttachmentConfig, PlacementPreference, PortConfig, PortProtocol,
    PublishMode, SpreadOver, placement_preference,
};

use super::host_flags::Host;
use super::load::{Load, Replicas};
use crate::output::human;

/// Ports in one `--publish`.
const RANGE_MAX: u32 = 1000;

/// Flags that `create` and `update` share: what is not given is left as it is.
#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct Common {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub detach: std::primitive::bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// Number of tasks, or a range in which it follows the load ("2..10")
    #[arg(long)]
    pub replicas: Option<Replicas>,
    #[command(flatten)]
    pub load: Load,
    /// Maximum number of tasks per node (default 0 = unlimited)
    #[arg(long)]
    pub replicas_max_per_node: Option<u64>,
    /// Endpoint mode ("vip", "dnsrr")
    #[arg(long)]
    pub endpoint_mode: Option<String>,
    /// Container hostname
    #[arg(long)]
    pub hostname: Option<String>,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long)]
    pub user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long)]
    pub workdir: Option<String>,
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long)]
    pub entrypoint: Option<String>,
    /// Limit CPUs
    #[arg(long, value_parser = human::parse_cpus)]
    pub limit_cpu: Option<i64>,
    /// Limit memory
    #[arg(long, value_parser = human::parse_size)]
    pub limit_memory: Option<i64>,
    /// Limit maximum number of processes (default 0 = unlimited)
    #[arg(long)]
    pub limit_pids: Option<i64>,
    /// Reserve CPUs
    #[arg(long, value_parser = human::parse_cpus)]
    pub reserve_cpu: Option<i64>,
    /// Reserve memory
    #[arg(long, value_parser = human::parse_size)]
    pub reserve_memory: Option<i64>,
    /// Restart when condition is met ("none", "on-failure", "any")
    #[arg(long)]
    pub restart_condition: Option<String>,
    /// Delay between restart attempts (ns|us|ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub restart_delay: Option<Duration>,
    /// Maximum number of restarts before giving up
    #[arg(long)]
    pub restart_max_attempts: Option<u64>,
    /// Window used to evaluate the restart policy (ns|us|ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub restart_window: Option<Duration>,
    /// Signal to stop the container
    #[arg(long)]
    pub stop_signal: Option<String>,
    /// Time to wait before force killing a container (ns|us|ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub stop_grace_period: Option<Duration>,
    /// Mount the container's root filesystem as read only
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub read_only: Option<bool>,
    /// Use an init inside each service container to forward signals and reap processes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub init: Option<bool>,
    /// Allocate a pseudo-TTY
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub tty: Option<bool>,
    #[command(flatten)]
    pub health: Health,
    #[command(flatten)]
    pub update: Replacing,
    #[command(flatten)]
    pub rollback: GoingBack,
    #[command(flatten)]
    pub of_host: Host,
    /// Send registry authentication details to the nodes
    #[arg(long)]
    pub with_registry_auth: bool,
    /// Do not query the registry to resolve image digest and supported platforms
    #[arg(long)]
    pub no_resolve_image: bool,
}

/// How it is known to be well.
#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct Health {
    /// Command to run to check health
    #[arg(long)]
    pub health_cmd: Option<String>,
    /// Time between running the check (ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub health_interval: Option<Duration>,
    /// Maximum time to allow one check to run (ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub health_timeout: Option<Duration>,
    /// Consecutive failures needed to report unhealthy
    #[arg(long)]
    pub health_retries: Option<u32>,
    /// Start period for the container to initialize before counting retries (ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub health_start_period: Option<Duration>,
    /// Time between running the check during the start period (ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub health_start_interval: Option<Duration>,
    /// Disable any container-specified HEALTHCHECK
    #[arg(long)]
    pub no_healthcheck: bool,
}

/// How an update replaces tasks.
#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct Replacing {
    /// Maximum number of tasks updated simultaneously (0 to update all at once)
    #[arg(long)]
    pub update_parallelism: Option<u64>,
    /// Delay between task updates (ns|us|ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub update_delay: Option<Duration>,
    /// Update order ("start-first", "stop-first")
    #[arg(long)]
    pub update_order: Option<String>,
    /// Action on update failure ("pause", "continue", "rollback")
    #[arg(long)]
    pub update_failure_action: Option<String>,
    /// Duration after each task update to monitor for failure (ns|us|ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub update_monitor: Option<Duration>,
    /// Failure rate to tolerate during an update
    #[arg(long)]
    pub update_max_failure_ratio: Option<f32>,
}

/// How a rollback replaces tasks.
#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct GoingBack {
    /// Maximum number of tasks rolled back simultaneously (0 to roll back all at once)
    #[arg(long)]
    pub rollback_parallelism: Option<u64>,
    /// Delay between task rollbacks (ns|us|ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub rollback_delay: Option<Duration>,
    /// Rollback order ("start-first", "stop-first")
    #[arg(long)]
    pub rollback_order: Option<String>,
    /// Action on rollback failure ("pause", "continue")
    #[arg(long)]
    pub rollback_failure_action: Option<String>,
    /// Duration after each task rollback to monitor for failure (ns|us|ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub rollback_monitor: Option<Duration>,
    /// Failure rate to tolerate during a rollback
    #[arg(long)]
    pub rollback_max_failure_ratio: Option<f32>,
}

/// Reads "key=value" or "key".
pub fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() {
        return Err(format!("invalid argument {text:?}: the key is empty"));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Reads an environment variable; without "=" its value is this process's, if it has one.
pub fn env(text: &str) -> Result<String, String> {
    if text.is_empty() || text.starts_with('=') {
        return Err(format!("invalid environment variable: {text}"));
    }
    if text.contains('=') {
        return Ok(text.to_owned());
    }
    Ok(std::env::var(text).map_or_else(|_| text.to_owned(), |value| format!("{text}={value}")))
}

/// Reads the lines of an `--env-file`.
pub fn env_file(path: &str) -> Result<Vec<String>, String> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("open {path}: {error}"))?;
    text.lines()
        .map(str::trim_start)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(env)
        .collect()
}

/// Reads "name", or "name=net,alias=a,ip=10.0.1.5,driver-opt=k=v".
pub fn network(text: &str) -> Result<NetworkAttachmentConfig, String> {
    let mut attachment = NetworkAttachmentConfig::default();
    if !text.contains('=') {
        attachment.target = text.to_owned();
        return Ok(attachment);
    }
    for field in text.split(',') {
        let (key, value) = field
            .split_once('=')
            .ok_or_else(|| format!("invalid field {field:?} of network {text:?}"))?;
        match key.trim().to_lowercase().as_str() {
            "name" => attachment.target = value.to_owned(),
            "alias" => attachment.aliases.push(value.to_lowercase()),
            "ip" | "ip6" => attachment.add_slot_address(value),
            "driver-opt" => {
                let (key, value) = key_value(value)?;
                attachment.driver_opts.insert(key, value);
            }
            other => return Err(format!("invalid field key {other} of network {text:?}")),
        }
    }
    if attachment.target.is_empty() {
        return Err(format!("network name/id is not specified in {text:?}"));
    }
    Ok(attachment)
}

/// Reads "spread=node.labels.zone".
pub fn preference(text: &str) -> Result<PlacementPreference, String> {
    let (strategy, descriptor) = text
        .split_once('=')
        .ok_or("placement preference must be of the format \"<strategy>=<arg>\"")?;
    if strategy != "spread" {
        return Err(format!(
            "unsupported placement preference {strategy} (only spread is supported)"
        ));
    }
    Ok(PlacementPreference {
        preference: Some(placement_preference::Preference::Spread(SpreadOver {
            spread_descriptor: descriptor.to_owned(),
        })),
    })
}

/// Reads "type=bind,source=/a,target=/b,readonly".
pub fn mount(text: &str) -> Result<Mount, String> {
    let mut mount = Mount {
        r#type: MountType::Volume.into(),
        ..Mount::default()
    };
    for field in text.split(',') {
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
                _ => return Err(format!("invalid field '{field}' must be a key=value pair")),
            }
            continue;
        }
        let value = value.unwrap_or_default().to_owned();
        match key.as_str() {
            "readonly" | "ro" => mount.read_only = truth(&key, &value)?,
            "type" => {
                let kind = match value.to_lowercase().as_str() {
                    "bind" => MountType::Bind,
                    "volume" => MountType::Volume,
                    "tmpfs" => MountType::Tmpfs,
                    other => return Err(format!("invalid mount type: {other}")),
                };
                mount.r#type = kind.into();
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
            "volume-subpath" => mount.sub_path = value,
            "volume-driver" => mount.volume_driver = value,
            "volume-label" => mount.volume_labels.extend([key_value(&value)?]),
            "volume-opt" => mount.volume_options.extend([key_value(&value)?]),
            "bind-propagation" => mount.bind_propagation = value.to_lowercase(),
            "tmpfs-size" => {
                mount.tmpfs_size_bytes = human::parse_size(&value)
                    .map_err(|_| format!("invalid value for {key}: {value}"))?;
            }
            "tmpfs-mode" => {
                mount.tmpfs_mode = u32::from_str_radix(&value, 8)
                    .map_err(|_| format!("invalid value for {key}: {value}"))?;
            }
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
    if mount.r#type() != MountType::Tmpfs && (mount.tmpfs_size_bytes != 0 || mount.tmpfs_mode != 0)
    {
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

/// Reads "published=8080,target=80,protocol=tcp,mode=host", or the short "8080:80/tcp".
pub fn publish(text: &str) -> Result<Vec<PortConfig>, String> {
    if text.contains('=') {
        Ok(vec![publish_long(text)?])
    } else {
        publish_short(text)
    }
}

fn port(text: &str, whole: &str) -> Result<u32, String> {
    text.parse::<u16>()
        .map(u32::from)
        .map_err(|_| match text.parse::<Ipv4Addr>() {
            Ok(_) => {
                format!("{whole:?} says no port to publish on at {text}: as in {text}:8080:80")
            }
            Err(_) => {
                format!("invalid port {text:?} in {whole:?}: it must be a number from 1 to 65535")
            }
        })
}

fn protocol(text: &str) -> Result<PortProtocol, String> {
    match text.to_lowercase().as_str() {
        "tcp" => Ok(PortProtocol::Tcp),
        "udp" => Ok(PortProtocol::Udp),
        "sctp" => Ok(PortProtocol::Sctp),
        other => Err(format!(
            "invalid protocol value {other}: must be \"tcp\" or \"udp\""
        )),
    }
}

/// "127.0.0.1:5432" is a port at one address of each node, "node.labels.public:5432" at the one that a label says.
fn at_address(text: &str) -> (&str, &str) {
    let (address, port) = text.rsplit_once(':').unwrap_or(("", text));
    let bare = address.strip_prefix('[').and_then(|a| a.strip_suffix(']'));
    (bare.unwrap_or(address), port)
}

fn publish_long(text: &str) -> Result<PortConfig, String> {
    let mut config = PortConfig::default();
    for field in text.split(',') {
        let (key, value) = field
            .split_once('=')
            .filter(|(_, value)| !value.is_empty())
            .ok_or_else(|| format!("invalid field: {field}"))?;
        match key.trim().to_lowercase().as_str() {
            "protocol" => config.protocol = protocol(value)?.into(),
            "mode" => {
                config.publish_mode = match value {
                    "host" => PublishMode::Host,
                    "ingress" => PublishMode::Ingress,
                    _ => return Err(format!("invalid publish mode value ({value}): must be either \"ingress\" or \"host\"")),
                }
                .into();
            }
            "target" => config.target_port = port(value, text)?,
            "published" => {
                let (address, number) = at_address(value);
                address.clone_into(&mut config.address);
                config.published_port = port(number, text)?;
            }
            "name" => config.name = value.to_owned(),
            other => {
                return Err(format!(
                    "invalid field key: {other}: must be published, target, protocol, mode or name"
                ));
            }
        }
    }
    if config.target_port == 0 {
        return Err(format!("missing mandatory field \"target\" in {text:?}"));
    }
    Ok(config)
}

fn publish_short(text: &str) -> Result<Vec<PortConfig>, String> {
    let (ports, kind) = text.split_once('/').unwrap_or((text, "tcp"));
    let kind = protocol(kind)?;
    let (address, published, target) = match ports.rsplit_once(':') {
        Some((published, target)) => {
            let (address, published) = at_address(published);
            // "127.0.0.1::80" leaves the published port open.
            let published = match published {
                "" if !address.is_empty() => None,
                published => Some(range(published, text)?),
            };
            (address, published, range(target, text)?)
        }
        None => ("", None, range(ports, text)?),
    };
    if target.as_slice() == [0] {
        return Err(format!(
            "invalid port 0 in {text:?}: a container listens on 1 to 65535"
        ));
    }
    // Several published ports may lead to one.
    let several = published.as_ref().map_or(0, ExactSizeIterator::len);
    let target = match (target.len(), several) {
        (1, 2..) => vec![target.as_slice()[0]; several].into_iter(),
        _ => target,
    };
    if let Some(published) = &published
        && published.len() != target.len()
    {
        return Err(format!(
            "invalid ranges specified for container and host ports: {text}"
        ));
    }
    Ok(target
        .enumerate()
        .map(|(place, target_port)| PortConfig {
            protocol: kind.into(),
            target_port,
            published_port: published
                .clone()
                .and_then(|mut range| range.nth(place))
                .unwrap_or(0),
            publish_mode: PublishMode::Ingress.into(),
            address: address.to_owned(),
            ..PortConfig::default()
        })
        .collect())
}

/// "80" or "80-90"
fn range(text: &str, whole: &str) -> Result<std::vec::IntoIter<u32>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (port(first, whole)?, port(last, whole)?);
    // 0 alone stands for any port.
    if first > last || last - first >= RANGE_MAX || (first == 0 && last > 0) {
        return Err(format!("invalid range {text} in {whole:?}"));
    }
    Ok((first..=last).collect::<Vec<_>>().into_iter())
}

/// Splits a command line as a shell does: spaces, quotes, backslashes.
pub fn words(text: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        match (quote, next) {
            (Some(open), _) if next == open => quote = None,
            (None, '\'' | '"') => {
                quote = Some(next);
                word.get_or_insert_default();
            }
            (None | Some('"'), '\\') => {
                let escaped = chars.next().ok_or("EOF found after escape character")?;
                word.get_or_insert_default().push(escaped);
            }
            (None, space) if space.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(next),
        }
    }
    if quote.is_some() {
        return Err("EOF found when expecting closing quote".to_owned());
    }
    words.extend(word);
    Ok(words)
}

/// Create a new service
#[derive(clap::Args, Clone, Debug)]
pub struct Create {
    #[command(flatten)]
    pub common: Common,
    /// Service name
    #[arg(long)]
    pub name: Option<String>,
    /// Service mode ("replicated", "global", "replicated-job", "global-job")
    #[arg(long, default_value = "replicated")]
    pub mode: String,
    /// Network attachments: NAME, or name=NAME,alias=ALIAS,ip=ADDRESS (one ip for each replica that keeps its address)
    #[arg(long)]
    pub network: Vec<String>,
    /// Publish a port (8080:80, or published=8080,target=80,mode=host)
    #[arg(short, long)]
    pub publish: Vec<String>,
    /// Placement constraints
    #[arg(long)]
    pub constraint: Vec<String>,
    /// Add a placement preference
    #[arg(long)]
    pub placement_pref: Vec<String>,
    /// Set environment variables
    #[arg(short, long)]
    pub env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long)]
    pub env_file: Vec<String>,
    /// Service labels
    #[arg(short, long)]
    pub label: Vec<String>,
    /// Container labels
    #[arg(long)]
    pub container_label: Vec<String>,
    /// Attach a filesystem mount to the service
    #[arg(long)]
    pub mount: Vec<String>,
    /// Specify secrets to expose to the service
    #[arg(long)]
    pub secret: Vec<String>,
    /// Specify configurations to expose to the service
    #[arg(long)]
    pub config: Vec<String>,
    /// Add Linux capabilities
    #[arg(long)]
    pub cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long)]
    pub cap_drop: Vec<String>,
    /// Set one or more supplementary user groups for the container
    #[arg(long)]
    pub group: Vec<String>,
    /// Set one or more custom host-to-IP mappings (host:ip)
    #[arg(long)]
    pub host: Vec<String>,
    /// Set custom DNS servers
    #[arg(long)]
    pub dns: Vec<String>,
    /// Set custom DNS search domains
    #[arg(long)]
    pub dns_search: Vec<String>,
    /// Set DNS options
    #[arg(long)]
    pub dns_option: Vec<String>,
    /// Sysctl options
    #[arg(long)]
    pub sysctl: Vec<String>,
    /// Ulimit options
    #[arg(long)]
    pub ulimit: Vec<String>,
    /// User defined resources ("gpu=2")
    #[arg(long)]
    pub generic_resource: Vec<String>,
    /// Devices of the node ("/dev/fuse"); the cluster must allow it
    #[arg(long)]
    pub device: Vec<String>,
    /// GPUs of the node ("all", "0"); the cluster must allow it
    #[arg(long)]
    pub gpus: Option<String>,
    /// The image, then arguments of the container
    #[arg(
        required = true,
        trailing_var_arg = true,
        value_names = ["IMAGE", "COMMAND", "ARG"]
    )]
    pub image: Vec<String>,
}

/// Update a service
#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct Update {
    #[command(flatten)]
    pub common: Common,
    /// Service image tag
    #[arg(long)]
    pub image: Option<String>,
    /// Service command args
    #[arg(long)]
    pub args: Option<String>,
    /// Rollback to previous specification
    #[arg(long = "rollback")]
    pub go_back: bool,
    /// Force update even if no changes require it
    #[arg(long)]
    pub force: bool,
    /// Add or update an environment variable
    #[arg(long)]
    pub env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long)]
    pub env_rm: Vec<String>,
    /// Add or update a service label
    #[arg(long)]
    pub label_add: Vec<String>,
    /// Remove a label by its key
    #[arg(long)]
    pub label_rm: Vec<String>,
    /// Add or update a container label
    #[arg(long)]
    pub container_label_add: Vec<String>,
    /// Remove a container label by its key
    #[arg(long)]
    pub container_label_rm: Vec<String>,
    /// Add or update a placement constraint
    #[arg(long)]
    pub constraint_add: Vec<String>,
    /// Remove a constraint
    #[arg(long)]
    pub constraint_rm: Vec<String>,
    /// Add a placement preference
    #[arg(long)]
    pub placement_pref_add: Vec<String>,
    /// Remove a placement preference
    #[arg(long)]
    pub placement_pref_rm: Vec<String>,
    /// Add a network
    #[arg(long)]
    pub network_add: Vec<String>,
    /// Remove a network
    #[arg(long)]
    pub network_rm: Vec<String>,
    /// Add or update a published port
    #[arg(long)]
    pub publish_add: Vec<String>,
    /// Remove a published port by its target port
    #[arg(long)]
    pub publish_rm: Vec<String>,
    /// Add or update a mount on a service
    #[arg(long)]
    pub mount_add: Vec<String>,
    /// Remove a mount by its target path
    #[arg(long)]
    pub mount_rm: Vec<String>,
    /// Add or update a secret on a service
    #[arg(long)]
    pub secret_add: Vec<String>,
    /// Remove a secret
    #[arg(long)]
    pub secret_rm: Vec<String>,
    /// Add or update a config file on a service
    #[arg(long)]
    pub config_add: Vec<String>,
    /// Remove a configuration file
    #[arg(long)]
    pub config_rm: Vec<String>,
    /// Add Linux capabilities
    #[arg(long)]
    pub cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long)]
    pub cap_drop: Vec<String>,
    /// Add an additional supplementary user group to the container
    #[arg(long)]
    pub group_add: Vec<String>,
    /// Remove a previously added supplementary user group from the container
    #[arg(long)]
    pub group_rm: Vec<String>,
    /// Add a custom host-to-IP mapping (host:ip)
    #[arg(long)]
    pub host_add: Vec<String>,
    /// Remove a custom host-to-IP mapping
    #[arg(long)]
    pub host_rm: Vec<String>,
    /// Add or update a custom DNS server
    #[arg(long)]
    pub dns_add: Vec<String>,
    /// Remove a custom DNS server
    #[arg(long)]
    pub dns_rm: Vec<String>,
    /// Add or update a custom DNS search domain
    #[arg(long)]
    pub dns_search_add: Vec<String>,
    /// Remove a DNS search domain
    #[arg(long)]
    pub dns_search_rm: Vec<String>,
    /// Add or update a DNS option
    #[arg(long)]
    pub dns_option_add: Vec<String>,
    /// Remove a DNS option
    #[arg(long)]
    pub dns_option_rm: Vec<String>,
    /// Add or update a Sysctl option
    #[arg(long)]
    pub sysctl_add: Vec<String>,
    /// Remove a Sysctl option
    #[arg(long)]
    pub sysctl_rm: Vec<String>,
    /// Add or update a ulimit option
    #[arg(long)]
    pub ulimit_add: Vec<String>,
    /// Remove a ulimit option
    #[arg(long)]
    pub ulimit_rm: Vec<String>,
    /// Add a Generic resource
    #[arg(long)]
    pub generic_resource_add: Vec<String>,
    /// Remove a Generic resource
    #[arg(long)]
    pub generic_resource_rm: Vec<String>,
    /// Add a device of the node
    #[arg(long)]
    pub device_add: Vec<String>,
    /// Remove a device by its path on the node
    #[arg(long)]
    pub device_rm: Vec<String>,
    /// The service
    pub service: String,
}

#[cfg(test)]
mod tests;
