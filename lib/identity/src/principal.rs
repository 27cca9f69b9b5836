//! The principal of a request: the user's name, source address and rights.

use nix::unistd::{Uid, User};
use swarm_proto::v1::{Author, PersonRole, Rights};
use tokio::net::UnixStream;

/// A user on a unix socket of this node, or with a client certificate.
#[derive(Clone, Debug, PartialEq)]
pub struct Principal {
    /// The user's name and source address. The address (`Author::from`) is empty on a unix socket.
    pub author: Author,
    /// The user's role and the objects it applies to. Users on a unix socket have full rights.
    pub rights: Rights,
}

/// The permission that a request requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Granted to every role. The handler omits the objects that the user may not access.
    Read,
    /// Granted to every role, but not to a user who is restricted to some objects, because the
    /// response covers the whole cluster.
    ReadAll,
    /// Requires the deploy role. The handler also checks that the user may change each object.
    Deploy,
    /// Requires the admin role.
    Admin,
}

/// The refusal of an operation for which a principal lacks the permission.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct PermissionDenied {
    /// The permission that the operation needs.
    pub needed: Permission,
    message: String,
}

impl From<PermissionDenied> for tonic::Status {
    fn from(denied: PermissionDenied) -> Self {
        Self::permission_denied(denied.message)
    }
}

impl Principal {
    /// Creates a local principal with full rights.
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

    /// Names the user who connected to a unix socket: "root", or "alice as root" after `sudo`.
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
        // The login UID is -1 for a process outside any login session.
        Self::admin(
            match login.filter(|login| ![peer.uid(), u32::MAX].contains(login)) {
                Some(login) => format!("{} as {}", name(login), name(peer.uid())),
                None => name(peer.uid()),
            },
        )
    }

    /// Returns whether the principal has the permission.
    #[must_use]
    pub fn has(&self, permission: Permission) -> bool {
        match permission {
            Permission::Read => self.rights.include(PersonRole::Read),
            Permission::ReadAll => self.has(Permission::Read) && !self.rights.are_limited(),
            Permission::Deploy => self.rights.include(PersonRole::Deploy),
            Permission::Admin => self.rights.include(PersonRole::Admin),
        }
    }

    /// Checks that the principal has the permission for the operation named `what`.
    ///
    /// # Errors
    /// Fails if the permission is missing.
    pub fn check(&self, permission: Permission, what: &str) -> Result<(), PermissionDenied> {
        let needed = match permission {
            _ if self.has(permission) => return Ok(()),
            Permission::Read => "the read role",
            Permission::ReadAll => "a role that covers the whole cluster",
            Permission::Deploy => "the deploy role",
            Permission::Admin => "the admin role",
        };
        Err(PermissionDenied {
            needed: permission,
            message: self.denial_message(&format!("{what} needs {needed}")),
        })
    }

    /// Writes an audit log line with the user, the source address and the operation.
    pub fn log(&self, what: &str) {
        let from = if self.author.from.is_empty() {
            "this node"
        } else {
            &self.author.from
        };
        tracing::info!(target: "audit", who = self.author.name, from, what);
    }

    /// Formats a "permission denied" message with the reason and the user's role.
    #[must_use]
    pub fn denial_message(&self, why: &str) -> String {
        format!(
            "permission denied: {why}; {} has the role {}",
            self.author.name, self.rights
        )
    }
}
