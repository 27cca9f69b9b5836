//! What a manager sends beside the routes and the certificates.

use std::collections::HashMap;
use std::sync::Arc;

use swarm_proto::v1::HostCertificates;

use crate::access::users::Users;
use crate::trust::Trust;

/// The default trusts no proxy and has no user.
#[derive(Default)]
pub struct Settings {
    /// Whether a manager has sent them, with the certificates.
    pub are_received: bool,
    pub trust: Trust,
    /// By the name of their secret.
    pub users: HashMap<String, Arc<Users>>,
}

impl Settings {
    /// Users that stay keep their verified passwords.
    pub fn followed_by(&self, given: &HostCertificates) -> Self {
        let users = given.users.iter().map(|it| {
            let kept = self.users.get(&it.secret).filter(|old| old.has(&it.hashes));
            let new = || Arc::new(Users::new(&it.hashes));
            (it.secret.clone(), kept.cloned().unwrap_or_else(new))
        });
        Self {
            are_received: true,
            trust: given
                .trusted_proxies
                .as_ref()
                .map(Trust::new)
                .unwrap_or_default(),
            users: users.collect(),
        }
    }
}
