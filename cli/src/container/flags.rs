//! The flags of `run` and `create`. [`super::body`] converts them into a request.

use swarm_flag_values::memory_swap;

use crate::health_flags::Health;
use crate::output::human;

/// The flags that `run` and `create` share.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Create {
    #[command(flatten)]
    pub process: Process,
    #[command(flatten)]
    pub networking: Networking,
    #[command(flatten)]
    pub files: Files,
    #[command(flatten)]
    pub limits: Limits,
    #[command(flatten)]
    pub security: Security,
    #[command(flatten)]
    pub health: Health,
    /// Assign a name to the container
    #[arg(long, default_value = "")]
    pub name: String,
    /// Set meta data on a container
    #[arg(short, long)]
    pub label: Vec<String>,
    /// Read in a line delimited file of labels
    #[arg(long)]
    pub label_file: Vec<String>,
    /// Restart policy to apply when a container exits ("no", "on-failure[:max-retries]", "always",
    /// "unless-stopped")
    #[arg(long, default_value = "no")]
    pub restart: String,
    /// Logging driver for the container ("json-file", "local", "none", "journald", "syslog", "gelf",
    /// "otlp")
    #[arg(long)]
    pub log_driver: Option<String>,
    /// Log driver options ("max-size=10m", "tag={{.Name}}")
    #[arg(long)]
    pub log_opt: Vec<String>,
    /// Automatically remove the container and its associated anonymous volumes when it exits
    #[arg(long)]
    pub rm: bool,
    /// Write the container ID to the file
    #[arg(long)]
    pub cidfile: Option<String>,
    /// Pull image before running ("always", "missing", "never")
    #[arg(long, default_value = "missing")]
    pub pull: String,
    /// Set platform if server is multi-platform capable
    #[arg(long, default_value = "")]
    pub platform: String,
    /// Suppress the pull output
    #[arg(short, long)]
    pub quiet: bool,
    /// Print usage
    #[arg(long, action = clap::ArgAction::Help)]
    pub help: Option<std::primitive::bool>,
    /// Image, followed by the command and its arguments
    #[arg(
        required = true,
        trailing_var_arg = true,
        value_names = ["IMAGE", "COMMAND", "ARG"]
    )]
    pub image: Vec<String>,
}

/// Flags for the container's main process.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Process {
    /// Attach to STDIN, STDOUT or STDERR
    #[arg(short, long)]
    pub attach: Vec<String>,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Set environment variables
    #[arg(short, long)]
    pub env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long)]
    pub env_file: Vec<String>,
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long)]
    pub entrypoint: Option<String>,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, default_value = "")]
    pub user: String,
    /// Add additional groups to join
    #[arg(long)]
    pub group_add: Vec<String>,
    /// Working directory inside the container
    #[arg(short, long, default_value = "")]
    pub workdir: String,
    /// Run an init inside the container that forwards signals and reaps processes
    #[arg(long)]
    pub init: bool,
    /// Signal to stop the container
    #[arg(long, default_value = "")]
    pub stop_signal: String,
    /// Timeout (in seconds) to stop a container
    #[arg(long)]
    pub stop_timeout: Option<i64>,
}

/// Flags for networks, ports and DNS.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Networking {
    /// Connect a container to a network (a name, or name=NET,alias=A,ip=ADDRESS)
    #[arg(long, alias = "net")]
    pub network: Vec<String>,
    /// Add network-scoped alias for the container
    #[arg(long, visible_alias = "alias", alias = "net-alias")]
    pub network_alias: Vec<String>,
    /// IPv4 address (e.g., 172.30.100.104)
    #[arg(long, default_value = "")]
    pub ip: String,
    /// IPv6 address (e.g., 2001:db8::33)
    #[arg(long, default_value = "", hide_default_value = true)]
    pub ip6: String,
    /// Container MAC address (e.g., 92:d0:c6:0a:29:33)
    #[arg(long, default_value = "")]
    pub mac_address: String,
    /// Publish a container's port(s) to the host
    #[arg(short, long)]
    pub publish: Vec<String>,
    /// Publish all exposed ports to random ports
    #[arg(short = 'P', long)]
    pub publish_all: bool,
    /// Expose a port or a range of ports
    #[arg(long)]
    pub expose: Vec<String>,
    /// Container host name
    #[arg(short = 'h', long, default_value = "")]
    pub hostname: String,
    /// Container NIS domain name
    #[arg(long, default_value = "")]
    pub domainname: String,
    /// Add a custom host-to-IP mapping (host:ip)
    #[arg(long)]
    pub add_host: Vec<String>,
    /// Set custom DNS servers
    #[arg(long)]
    pub dns: Vec<String>,
    /// Set custom DNS search domains
    #[arg(long)]
    pub dns_search: Vec<String>,
    /// Set DNS options
    #[arg(long, alias = "dns-opt")]
    pub dns_option: Vec<String>,
}

/// Flags for volumes, mounts and the root file system.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Files {
    /// Bind mount a volume (NAME:/in/the/container, or /on/the/host:/in/the/container[:ro])
    #[arg(short, long)]
    pub volume: Vec<String>,
    /// Attach a filesystem mount to the container
    #[arg(long)]
    pub mount: Vec<String>,
    /// Mount a tmpfs directory
    #[arg(long)]
    pub tmpfs: Vec<String>,
    /// Mount volumes from the specified container(s)
    #[arg(long)]
    pub volumes_from: Vec<String>,
    /// Mount the container's root filesystem as read only
    #[arg(long)]
    pub read_only: bool,
    /// Size of /dev/shm
    #[arg(long, value_parser = human::parse_size)]
    pub shm_size: Option<i64>,
}

/// Flags for resource limits, shared with `update`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Limits {
    /// Number of CPUs
    #[arg(long, value_parser = human::parse_cpus)]
    pub cpus: Option<i64>,
    /// CPU shares (relative weight)
    #[arg(short, long)]
    pub cpu_shares: Option<i64>,
    /// Limit CPU CFS (Completely Fair Scheduler) period
    #[arg(long)]
    pub cpu_period: Option<i64>,
    /// Limit CPU CFS (Completely Fair Scheduler) quota
    #[arg(long)]
    pub cpu_quota: Option<i64>,
    /// CPUs in which to allow execution (0-3, 0,1)
    #[arg(long)]
    pub cpuset_cpus: Option<String>,
    /// MEMs in which to allow execution (0-3, 0,1)
    #[arg(long)]
    pub cpuset_mems: Option<String>,
    /// Memory limit
    #[arg(short, long, value_parser = human::parse_size)]
    pub memory: Option<i64>,
    /// Memory soft limit
    #[arg(long, value_parser = human::parse_size)]
    pub memory_reservation: Option<i64>,
    /// Swap limit equal to memory plus swap: '-1' to enable unlimited swap
    #[arg(long, value_parser = memory_swap)]
    pub memory_swap: Option<i64>,
    /// Tune container pids limit (set -1 for unlimited)
    #[arg(long)]
    pub pids_limit: Option<i64>,
    /// Block IO (relative weight), between 10 and 1000, or 0 to disable
    #[arg(long)]
    pub blkio_weight: Option<i64>,
}

/// Flags for privileges, devices and namespaces.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Security {
    /// Add Linux capabilities
    #[arg(long)]
    pub cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long)]
    pub cap_drop: Vec<String>,
    /// Give extended privileges to this container
    #[arg(long)]
    pub privileged: bool,
    /// Add a host device to the container
    #[arg(long)]
    pub device: Vec<String>,
    /// Add a rule to the cgroup allowed devices list
    #[arg(long)]
    pub device_cgroup_rule: Vec<String>,
    /// GPU devices to add ("all", a count, "device=0,2")
    #[arg(long)]
    pub gpus: Vec<String>,
    /// Security Options
    #[arg(long)]
    pub security_opt: Vec<String>,
    /// Ulimit options (nofile=1024:2048)
    #[arg(long)]
    pub ulimit: Vec<String>,
    /// Sysctl options (net.core.somaxconn=1024)
    #[arg(long)]
    pub sysctl: Vec<String>,
    /// PID namespace to use ("host", "container:<name|id>")
    #[arg(long, default_value = "")]
    pub pid: String,
    /// IPC mode to use
    #[arg(long, default_value = "")]
    pub ipc: String,
    /// UTS namespace to use
    #[arg(long, default_value = "")]
    pub uts: String,
    /// Cgroup namespace to use (host|private)
    #[arg(long, default_value = "")]
    pub cgroupns: String,
    /// Disable OOM Killer
    #[arg(long)]
    pub oom_kill_disable: bool,
    /// Tune host's OOM preferences (-1000 to 1000)
    #[arg(long, default_value_t = 0)]
    pub oom_score_adj: i32,
}
