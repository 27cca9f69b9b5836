//! The service flags for host options (logging, memory, privileges) and for jobs.

use swarm_flag_values as flag_values;

use crate::output::human;

/// The host and job flags that `create` and `update` share.
#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct Host {
    /// Number of job tasks to run concurrently (default equal to --replicas)
    #[arg(long)]
    pub max_concurrent: Option<u64>,
    /// Cron schedule of a job: minute, hour, day, month, weekday (e.g. "*/5 * * * *"; "" to remove)
    #[arg(long)]
    pub schedule: Option<String>,
    /// Time zone of the schedule ("Europe/Berlin"; default UTC)
    #[arg(long)]
    pub schedule_zone: Option<String>,
    /// Action when a run is due while the previous run is still active ("skip", "replace", "allow")
    #[arg(long)]
    pub schedule_overlap: Option<String>,
    /// Logging driver for service ("json-file", "local", "none", "journald", "syslog", "gelf", "otlp")
    #[arg(long)]
    pub log_driver: Option<String>,
    /// Logging driver options ("max-size=10m", "max-file=3", "syslog-address=udp://10.0.0.9:514")
    #[arg(long)]
    pub log_opt: Vec<String>,
    /// Tune host's OOM preferences (-1000 to 1000)
    #[arg(long, allow_hyphen_values = true)]
    pub oom_score_adj: Option<i32>,
    /// Swap limit equal to memory plus swap: "-1" to enable unlimited swap
    #[arg(long, allow_hyphen_values = true, value_parser = flag_values::memory_swap)]
    pub memory_swap: Option<i64>,
    /// Tune memory swappiness (0 to 100)
    #[arg(long)]
    pub memory_swappiness: Option<i64>,
    /// Size of /dev/shm
    #[arg(long, value_parser = human::parse_size)]
    pub shm_size: Option<i64>,
    /// Give extended privileges to the containers; requires `swarm cluster update --allow
    /// privileged`
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub privileged: Option<bool>,
    /// Security options; all except "no-new-privileges" require
    /// `swarm cluster update --allow security-opt`
    #[arg(long)]
    pub security_opt: Vec<String>,
    /// Service container isolation mode (Windows only)
    #[arg(long)]
    pub isolation: Option<String>,
    /// Credential spec for managed service account (Windows only)
    #[arg(long)]
    pub credential_spec: Option<String>,
}
