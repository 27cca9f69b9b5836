//! The keywords of enum values, as written in flags, Compose files and Docker's API.

use crate::v1::{
    EndpointMode, FailureAction, MountType, Overlap, PortProtocol, PublishMode, RestartCondition,
    RestartWhen, UpdateOrder,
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
    EndpointMode { Vip = "vip", Dnsrr = "dnsrr" }
    FailureAction { Pause = "pause", Continue = "continue", Rollback = "rollback" }
    MountType { Bind = "bind", Volume = "volume", Tmpfs = "tmpfs" }
    Overlap { Skip = "skip", Replace = "replace", Allow = "allow" }
    PortProtocol { Tcp = "tcp", Udp = "udp", Sctp = "sctp" }
    PublishMode { Ingress = "ingress", Host = "host" }
    RestartCondition { None = "none", OnFailure = "on-failure", Any = "any" }
    RestartWhen {
        No = "no", Always = "always", OnFailure = "on-failure", UnlessStopped = "unless-stopped"
    }
    UpdateOrder { StartFirst = "start-first", StopFirst = "stop-first" }
}

impl FailureAction {
    /// The keywords that are valid for a rollback, which cannot itself be rolled back.
    pub const ROLLBACK_WORDS: &'static [(&'static str, Self)] =
        &[("pause", Self::Pause), ("continue", Self::Continue)];
}
