//! The stable codes of findings. Scripts and alerts match on them, so a code never changes.

use swarm_proto::v1::{Finding, Severity};

/// Defines [`Code`] from each variant's string and usual severity.
macro_rules! codes {
    ($($(#[$doc:meta])* $variant:ident = $text:literal, $severity:ident;)*) => {
        /// The kind of a finding's root cause. docs/reference/findings.md has an entry for each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $($(#[$doc])* $variant,)*
        }

        impl Code {
            /// All codes.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the code as clients see it, such as "node-down".
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                }
            }

            /// Returns the usual severity. A finding may differ, depending on its effects.
            #[must_use]
            pub fn severity(self) -> Severity {
                match self {
                    $(Self::$variant => Severity::$severity,)*
                }
            }
        }
    };
}

codes! {
    /// The managers have no quorum or no leader, so no change is possible.
    QuorumLost = "quorum-lost", Error;
    /// The leader cannot reach a manager whose node is not down.
    ManagerUnreachable = "manager-unreachable", Error;
    /// The round trip from the leader to a quorum makes writes slow.
    ManagersDistant = "managers-distant", Warning;
    /// A recovery is collecting the state from the agents.
    Recovering = "recovering", Error;
    /// A scheduled backup of the cluster or of a volume was not written.
    BackupFailed = "backup-failed", Error;
    /// Volumes or bind mounts that services use have no backup.
    NoBackup = "no-backup", Note;
    /// The last backup of a volume paused its containers throughout.
    LongBackupPause = "long-backup-pause", Note;
    /// The schedule's credentials may not delete old backups.
    BackupsNotPruned = "backups-not-pruned", Note;
    /// Two clusters write their backups to one location.
    BackupLocationShared = "backup-location-shared", Error;
    /// A restore could not read a backup that it needs; a note if only older ones are archived.
    BackupUnrestorable = "backup-unrestorable", Error;
    /// A volume has lost half its data from one backup to the next.
    VolumeShrunk = "volume-shrunk", Warning;
    /// A volume's standby is missing, or older than its interval allows.
    StandbyBehind = "standby-behind", Warning;
    /// The cluster is a copy that tests a backup.
    Rehearsal = "rehearsal", Note;
    /// A webhook or the heartbeat URL does not accept requests.
    NotificationFailed = "notification-failed", Warning;
    /// A node sends no heartbeats, or has left.
    NodeDown = "node-down", Error;
    /// A node does not respond, but is not marked down yet.
    NodeUnreachable = "node-unreachable", Warning;
    /// A reboot has ended the tasks of a node.
    NodeRestarted = "node-restarted", Warning;
    /// A node's host is shutting down.
    ShuttingDown = "shutting-down", Warning;
    /// A node is drained or draining. The severity rises if tasks cannot leave it.
    Drained = "drained", Note;
    /// A node accepts no new tasks.
    Paused = "paused", Note;
    /// A node reports a problem of its host, such as another program's firewall.
    NodeProblem = "node-problem", Warning;
    /// Several nodes that are up have the same hostname.
    DuplicateHostname = "duplicate-hostname", Warning;
    /// A second machine has a node's identity.
    NodeCloned = "node-cloned", Error;
    /// A node has run on two copies of its data directory, one after the other.
    NodeDiverged = "node-diverged", Warning;
    /// A node runs an older `swarmd` than the others; an error if it is too old to get tasks.
    OlderVersion = "older-version", Note;
    /// A node's clock is more than 2 s off.
    ClockSkew = "clock-skew", Warning;
    /// A node's data disk is 80 % full; an error from 95 %.
    DiskFull = "disk-full", Warning;
    /// A node's containers use 85 % of the memory or processes that its host can spare.
    Pressure = "pressure", Warning;
    /// A node's certificate was not renewed in time.
    NodeCertificateExpiring = "node-certificate-expiring", Error;
    /// A user's certificate expires within 14 days.
    ClientCertificateExpiring = "client-certificate-expiring", Warning;
    /// The root certificate expires within 90 days.
    RootCertificateExpiring = "root-certificate-expiring", Error;
    /// A routed host name has no valid certificate, or is about to lose it.
    RouteCertificate = "route-certificate", Error;
    /// An image that the cluster keeps is on fewer than two reachable nodes.
    ImageCopies = "image-copies", Warning;
    /// A service's image cannot be kept, so its tasks start elsewhere only while its stored login is valid.
    NeedsLogin = "needs-login", Warning;
    /// A rotation of the root certificate is waiting for nodes.
    RootRotation = "root-rotation", Warning;
    /// Overlay traffic does not pass between nodes that are running.
    PathBroken = "path-broken", Error;
    /// A path loses large packets, so the containers use a lower MTU.
    MtuLowered = "mtu-lowered", Note;
    /// The encryption of all overlays is being turned on or off; a warning if that is blocked.
    EncryptionSwitching = "encryption-switching", Note;
    /// A link, address, route or DNS server on a node is broken.
    NetworkFault = "network-fault", Error;
    /// A node has repaired its network setup in the last ten minutes.
    NetworkRepaired = "network-repaired", Note;
    /// 80 % of a network's addresses are in use.
    AddressPoolLow = "address-pool-low", Warning;
    /// A network has no free address.
    AddressPoolExhausted = "address-pool-exhausted", Error;
    /// A network's subnet overlaps a route of a node.
    SubnetOverlap = "subnet-overlap", Warning;
    /// A network policy names a service that is not attached.
    PolicyUnknownService = "policy-unknown-service", Note;
    /// A removed network is waiting for its tasks to stop.
    Removing = "removing", Note;
    /// Volumes are on a node that is no longer in the cluster; an error if a task needs one.
    NodeRemoved = "node-removed", Note;
    /// A node no longer reports a volume; an error if a task needs it.
    Missing = "missing", Note;
    /// A service uses a new, empty volume while another node has the data.
    EmptyCopy = "empty-volume-copy", Warning;
    /// A volume has returned after its slots went to a copy of it.
    Diverged = "diverged", Warning;
    /// A restore or a promotion waits for its data or its node.
    VolumeRestoring = "volume-restoring", Note;
    /// A task is stopped while its volume moves; a warning after 5 s.
    VolumeMoving = "volume-moving", Note;
    /// Two services write to the same data, and one seems to be the other under a new name.
    TwoWriters = "two-writers", Warning;
    /// A service has taken a volume over without the hostname under which its data was written.
    HostnameChanged = "hostname-changed", Note;
    /// A task has written to a `VOLUME` of its image that does not outlive it.
    VolumeNotKept = "volume-not-kept", Warning;
    /// The kernel has killed a process of a running or completed task for lack of memory; a note after an hour.
    OomKill = "oom-kill", Warning;
    /// The service's last task to stop was killed after its grace period, within the past day.
    KilledAfterGrace = "killed-after-grace", Note;
    /// Volumes bind all replicas of a service to one node, although another could run them.
    ReplicasOnOneNode = "replicas-on-one-node", Warning;
    /// Tasks are being scheduled, pulled or started, or are in their start period.
    Starting = "starting", Note;
    /// An update or a rollback is in progress.
    Updating = "updating", Note;
    /// A service is waiting for one that it depends on.
    WaitsForService = "waits-for-service", Note;
    /// A task has not been scheduled for 5 s, or has been in one step of starting or stopping for 5
    /// min.
    Stalled = "stalled", Warning;
    /// No node meets a task's constraints, reservations, ports or volumes.
    NoSuitableNode = "no-suitable-node", Error;
    /// Mounting a volume does not finish.
    WaitingForVolume = "waiting-for-volume", Error;
    /// A volume cannot be created or mounted.
    VolumeUnavailable = "volume-unavailable", Error;
    /// The image does not exist.
    ImageNotFound = "image-not-found", Error;
    /// The registry is unreachable or denies access.
    ImagePullFailed = "image-pull-failed", Error;
    /// The task's networks cannot be set up on its node.
    NetworkFailed = "network-failed", Error;
    /// The container cannot be created, for example because its program does not exist.
    CreateFailed = "create-failed", Error;
    /// The container cannot be started.
    StartFailed = "start-failed", Error;
    /// The program exits with an error.
    NonZeroExit = "non-zero-exit", Error;
    /// The program exceeds its memory limit.
    OutOfMemory = "out-of-memory", Error;
    /// The health check fails.
    Unhealthy = "unhealthy", Error;
    /// The program of a service exits successfully instead of staying up.
    Ended = "ended", Error;
    /// A task fails for another reason.
    TaskFailed = "task-failed", Error;
    /// A run of a job has failed, and no later run has succeeded.
    JobFailed = "job-failed", Error;
    /// Three scheduled runs of a job in a row were skipped or replaced, because a run had not ended.
    JobOverdue = "job-overdue", Warning;
    /// An update or a rollback was paused after a failure.
    UpdateStopped = "update-stopped", Warning;
    /// The last update was rolled back within the past day.
    RolledBack = "rolled-back", Note;
    /// A task with `--on-silence stop` has no shim that can stop it.
    NotFenced = "not-fenced", Warning;
    /// Another program uses a published port on a node.
    PortTaken = "port-taken", Warning;
    /// Running tasks refuse connections on a route's port; a warning if others accept them.
    RouteRefused = "route-refused", Error;
    /// A route keeps answering with a status from 500.
    RouteErrors = "route-errors", Error;
    /// A node cannot serve a host name that the others serve.
    RouteNotServed = "route-not-served", Error;
}

impl Code {
    /// The ways in which a task fails, whose codes the agents report.
    const FAILURES: [Self; 11] = [
        Self::VolumeUnavailable,
        Self::ImageNotFound,
        Self::ImagePullFailed,
        Self::NetworkFailed,
        Self::CreateFailed,
        Self::StartFailed,
        Self::NonZeroExit,
        Self::OutOfMemory,
        Self::Unhealthy,
        Self::Ended,
        Self::TaskFailed,
    ];

    /// Returns the code of a finding.
    #[must_use]
    pub fn of(finding: &Finding) -> Option<Self> {
        let mut all = Self::ALL.iter().copied();
        all.find(|code| code.as_str() == finding.code)
    }

    /// Returns the code for a task that has failed with the reason code `reason`.
    pub(super) fn of_failure(reason: &str) -> Self {
        let known = Self::FAILURES
            .into_iter()
            .find(|code| code.as_str() == reason);
        known.unwrap_or(Self::TaskFailed)
    }

    /// Whether the code describes a way in which tasks fail.
    pub(super) fn is_failure(self) -> bool {
        Self::FAILURES.contains(&self)
    }

    /// Whether the affected objects are in their desired state despite the finding.
    pub(crate) fn is_informational(self) -> bool {
        matches!(
            self,
            Self::OlderVersion
                | Self::NoBackup
                | Self::LongBackupPause
                | Self::BackupsNotPruned
                | Self::VolumeShrunk
                | Self::MtuLowered
                | Self::NetworkRepaired
                | Self::PolicyUnknownService
                | Self::RolledBack
                | Self::TwoWriters
                | Self::HostnameChanged
                | Self::VolumeNotKept
                | Self::OomKill
                | Self::KilledAfterGrace
                | Self::ReplicasOnOneNode
                | Self::NeedsLogin
                | Self::NotFenced
        )
    }

    /// Whether the code is one of those that a single outage passes through.
    #[must_use]
    pub fn is_outage(self) -> bool {
        self.describes_replicas()
            || matches!(
                self,
                Self::ManagerUnreachable
                    | Self::NodeDown
                    | Self::NodeUnreachable
                    | Self::NodeRestarted
                    | Self::ShuttingDown
                    | Self::PathBroken
                    | Self::RouteRefused
                    | Self::RouteErrors
            )
    }

    /// Whether the finding says no more than the state of a service's replicas.
    pub(crate) fn describes_replicas(self) -> bool {
        self.is_failure()
            || matches!(
                self,
                Self::Starting
                    | Self::WaitsForService
                    | Self::Stalled
                    | Self::NoSuitableNode
                    | Self::WaitingForVolume
                    | Self::VolumeMoving
            )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_exactly_one_entry_for_each_code() {
        let manual = include_str!("../../../../docs/reference/findings.md");
        let (_, section) = manual.split_once("\n## Finding codes\n").unwrap();
        let section = section.split("\n## ").next().unwrap();
        let entries = section.lines().filter_map(|line| line.strip_prefix("| `"));
        let entries: Vec<String> = entries
            .map(|line| line.split(" | ").take(2).collect::<Vec<_>>().join(" "))
            .collect();
        let expected: Vec<String> = Code::ALL
            .iter()
            .map(|code| format!("{}` {:?}", code.as_str(), code.severity()).to_lowercase())
            .collect();
        assert_eq!(entries, expected);
    }
}
