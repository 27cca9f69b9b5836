//! The flags of `service create` and `service update`. [`super::spec`] converts them into a spec.

use std::time::Duration;

use super::autoscale::{AutoscaleFlags, Replicas};
use super::host_flags::Host;
use crate::health_flags::Health;
use crate::output::human;

/// The flags that `create` and `update` share. An omitted flag leaves its setting unchanged.
#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct Common {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub detach: std::primitive::bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// Number of tasks, or a range for autoscaling (e.g. "2..10")
    #[arg(long)]
    pub replicas: Option<Replicas>,
    #[command(flatten)]
    pub autoscale: AutoscaleFlags,
    /// Maximum number of tasks per node (default 0 = unlimited)
    #[arg(long)]
    pub replicas_max_per_node: Option<u64>,
    /// Endpoint mode ("vip", "dnsrr")
    #[arg(long)]
    pub endpoint_mode: Option<String>,
    /// Send connections to the nearest tasks that can serve them ("node", "site", "any")
    #[arg(long)]
    pub prefer_backends: Option<String>,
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
    pub update: UpdateConfigFlags,
    #[command(flatten)]
    pub rollback: RollbackConfigFlags,
    #[command(flatten)]
    pub host_options: Host,
    /// When nodes pull the image ("always", "missing", "never")
    #[arg(long)]
    pub pull: Option<String>,
    /// Send registry authentication details to the nodes
    #[arg(long)]
    pub with_registry_auth: bool,
    /// Do not query the registry to resolve image digest and supported platforms
    #[arg(long)]
    pub no_resolve_image: bool,
}

/// The `--update-*` flags.
#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct UpdateConfigFlags {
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

/// The `--rollback-*` flags.
#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct RollbackConfigFlags {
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
    /// Network attachments (NAME, or name=NAME,alias=ALIAS,ip=ADDRESS with one ip per replica that
    /// needs a static address)
    #[arg(long)]
    pub network: Vec<String>,
    /// Publish a port (8080:80, or published=8080,target=80,mode=host)
    #[arg(short, long)]
    pub publish: Vec<String>,
    /// Serve a host name by HTTPS from a port of the tasks (HOST[/PATH]:PORT, or
    /// host=HOST,port=PORT,path=/PATH; further fields: tls-secret, max-body, redirect, basic-auth,
    /// forward-auth, forward-auth-header, allow, allow-preflight, header, strip-prefix, affinity, timeout)
    #[arg(long)]
    pub route: Vec<String>,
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
    /// Specify secrets to expose to the service, as files or as variables (source=NAME,env=VARIABLE)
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
    /// Add a host device (e.g. "/dev/fuse"); requires `swarm cluster update --allow device`
    #[arg(long)]
    pub device: Vec<String>,
    /// GPU devices to add ("all", a count, "device=0,2"); requires `swarm cluster update --allow gpus`
    #[arg(long)]
    pub gpus: Vec<String>,
    /// Image, followed by the command and its arguments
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
    pub rollback: bool,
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
    /// Add an HTTPS route, or replace the one with its host name and path
    #[arg(long, value_name = "ROUTE")]
    pub route_add: Vec<String>,
    /// Remove an HTTPS route by its host name and path
    #[arg(long, value_name = "HOST[/PATH]")]
    pub route_rm: Vec<String>,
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
    /// Add a host device
    #[arg(long)]
    pub device_add: Vec<String>,
    /// Remove a host device by its path on the node
    #[arg(long)]
    pub device_rm: Vec<String>,
    /// Service name or ID
    pub service: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flag_is_documented() {
        let table = include_str!("../../../tests/cases/service-flags.md");
        let command = <Create as clap::Args>::augment_args(clap::Command::new("create"));
        for flag in command.get_arguments().filter_map(|arg| arg.get_long()) {
            assert!(table.contains(&format!("| `--{flag}` |")), "--{flag}");
        }
    }
}
