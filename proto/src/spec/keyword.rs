//! The keywords of enum values, as written in flags, Compose files and Docker's API.

use crate::v1::{
    BackendPreference, DependencyCondition, EndpointMode, FailureAction, LocalState, MountType,
    NodeAvailability, NodeRole, NodeState, Overlap, PortProtocol, PublishMode, PullPolicy,
    Reachability, RestartCondition, RestartWhen, UpdateOrder, UpdateState,
};

/// An enum whose values are written as keywords.
pub trait Keyword: Copy + 'static {
    /// Every keyword with its value, in the order in which error messages list them.
    const WORDS: &'static [(&'static str, Self)];

    /// Returns the value of a keyword. The comparison is case-sensitive.
    #[must_use]
    fn from_word(text: &str) -> Option<Self> {
        let found = Self::WORDS.iter().find(|(word, _)| *word == text);
        found.map(|(_, value)| *value)
    }
}

macro_rules! keywords {
    ($($Enum:ident { $($Value:ident = $word:literal),+ })+) => {$(
        impl Keyword for $Enum {
            const WORDS: &'static [(&'static str, Self)] = &[$(($word, Self::$Value)),+];
        }

        impl $Enum {
            /// Returns the keyword of this value.
            #[must_use]
            pub fn word(self) -> &'static str {
                match self {
                    $(Self::$Value => $word,)+
                }
            }
        }
    )+};
}

keywords! {
    BackendPreference { Node = "node", Site = "site", Any = "any" }
    DependencyCondition {
        Started = "service_started",
        Healthy = "service_healthy",
        Completed = "service_completed_successfully"
    }
    EndpointMode { Vip = "vip", Dnsrr = "dnsrr" }
    FailureAction { Pause = "pause", Continue = "continue", Rollback = "rollback" }
    LocalState {
        Inactive = "inactive", Pending = "pending", Active = "active", Error = "error",
        Locked = "locked"
    }
    MountType { Bind = "bind", Volume = "volume", Tmpfs = "tmpfs" }
    NodeAvailability { Active = "active", Pause = "pause", Drain = "drain" }
    NodeRole { Worker = "worker", Manager = "manager" }
    NodeState { Unknown = "unknown", Down = "down", Ready = "ready", Disconnected = "disconnected" }
    Overlap { Skip = "skip", Replace = "replace", Allow = "allow" }
    PortProtocol { Tcp = "tcp", Udp = "udp", Sctp = "sctp" }
    PublishMode { Ingress = "ingress", Host = "host" }
    PullPolicy { Unspecified = "", Always = "always", Missing = "missing", Never = "never" }
    Reachability { Unknown = "unknown", Unreachable = "unreachable", Reachable = "reachable" }
    RestartCondition { None = "none", OnFailure = "on-failure", Any = "any" }
    RestartWhen {
        No = "no", Always = "always", OnFailure = "on-failure", UnlessStopped = "unless-stopped"
    }
    UpdateOrder { StartFirst = "start-first", StopFirst = "stop-first" }
    UpdateState {
        Unspecified = "",
        Updating = "updating",
        Paused = "paused",
        Completed = "completed",
        RollbackStarted = "rollback_started",
        RollbackPaused = "rollback_paused",
        RollbackCompleted = "rollback_completed"
    }
}

impl FailureAction {
    /// The failure actions that are valid for a rollback: all except "rollback" itself.
    pub const ROLLBACK_WORDS: &'static [(&'static str, Self)] =
        &[("pause", Self::Pause), ("continue", Self::Continue)];
}
