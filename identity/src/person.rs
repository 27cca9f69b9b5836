//! The person behind a request: who, from where, and with which rights.

use nix::unistd::{Uid, User};
use swarm_proto::v1::{Author, PersonRole, Rights};
use tokio::net::UnixStream;

/// Somebody at a socket of this node, or with a certificate for people.
#[derive(Clone, Debug, PartialEq)]
pub struct Person {
    /// Its `from` is empty at a socket.
    pub author: Author,
    /// All of them at a socket.
    pub rights: Rights,
}

/// What a request asks of a person.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Any role. Whoever answers leaves out what is beyond the person's limits.
    Read,
    /// Any role, without limits: the answer is about everything.
    ReadAll,
    /// The role deploy. Whoever answers checks each change against the limits.
    Deploy,
    /// The role admin.
    Admin,
}

impl Person {
    /// Somebody on this machine who may do everything.
    #[must_use]
    pub fn admin(name: impl Into<String>) -> Self {
        Self {
            author: Author {
                name: name.into(),
                from: String::new(),
            },
            rights: Rights::default(),
        }
    }

    /// The user at the other end: "root", or "alice as root" after `sudo`.
    pub(crate) fn at(socket: &UnixStream) -> Self {
        let Ok(peer) = socket.peer_cred() else {
            return Self::admin("somebody");
        };
        let name = |uid| match User::from_uid(Uid::from_raw(uid)) {
            Ok(Some(user)) => user.name,
            _ => format!("user {uid}"),
        };
        let login = peer.pid().and_then(|pid| {
            std::fs::read_to_string(format!("/proc/{pid}/loginuid"))
                .ok()?
                .parse()
                .ok()
        });
        // The kernel says -1 where nobody has logged in.
        Self::admin(
            match login.filter(|login| ![peer.uid(), u32::MAX].contains(login)) {
                Some(login) => format!("{} as {}", name(login), name(peer.uid())),
                None => name(peer.uid()),
            },
        )
    }

    /// Whether the person has what a request needs.
    #[must_use]
    pub fn has(&self, need: Need) -> bool {
        match need {
            Need::Read => self.rights.include(PersonRole::Read),
            Need::ReadAll => self.has(Need::Read) && !self.rights.are_limited(),
            Need::Deploy => self.rights.include(PersonRole::Deploy),
            Need::Admin => self.rights.include(PersonRole::Admin),
        }
    }

    /// The same, for a request that is called `what`.
    ///
    /// # Errors
    /// As [`Person::refusal`].
    pub fn check(&self, need: Need, what: &str) -> Result<(), String> {
        let needed = match need {
            _ if self.has(need) => return Ok(()),
            Need::Read => "the role read",
            Need::ReadAll => "a role without limits",
            Need::Deploy => "the role deploy",
            Need::Admin => "the role admin",
        };
        Err(self.refusal(&format!("{what} needs {needed}")))
    }

    /// Writes a line into this node's log: who has asked for what, and from where.
    pub fn log(&self, what: &str) {
        let from = if self.author.from.is_empty() {
            "this node"
        } else {
            &self.author.from
        };
        tracing::info!(target: "audit", who = self.author.name, from, what);
    }

    /// The sentence for a person who may not.
    #[must_use]
    pub fn refusal(&self, why: &str) -> String {
        format!(
            "permission denied: {why}; {} has the role {}",
            self.author.name, self.rights
        )
    }
}
