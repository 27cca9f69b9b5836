//! Dashboard authentication: single-use login links and the sessions that they start. Pure except
//! for random numbers.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};
use swarm_identity::Principal;
use swarm_proto::v1::{Author, ClientCertificate, PersonRole, Rights};
use tonic::Status;

/// How long an unused login link stays valid.
const LINK_LIFE: Duration = Duration::from_secs(10 * 60);
/// How long a session lasts (a working day) before a new login link is needed.
const SESSION_LIFE: Duration = Duration::from_secs(12 * 3600);
/// Maximum number of login links, and separately of sessions. At the limit, the oldest is evicted.
const SECRETS_MAX: usize = 1000;

/// Maximum length of a login's name.
const NAME_MAX: usize = 64;

/// The name and role that a login link grants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    name: String,
    role: PersonRole,
    /// Fingerprint of the client certificate that created the login; `None` for a local user.
    certificate: Option<Vec<u8>>,
}

impl Login {
    /// Creates the login that `caller` requests. An empty `name` selects the caller's.
    ///
    /// # Errors
    /// Fails if the name or role is invalid, if the rights exceed the caller's, or if they are
    /// limited by label: the dashboard always shows the whole cluster.
    pub fn new(caller: &Principal, name: &str, rights: &Rights) -> Result<Self, Status> {
        let role = PersonRole::try_from(rights.role)
            .map_err(|_| Status::invalid_argument(format!("unknown role {}", rights.role)))?;
        if rights.are_limited() {
            return Err(Status::invalid_argument(
                "a dashboard login cannot be limited by label, because the dashboard shows the whole cluster; use `swarm cert create --limit` and the CLI instead",
            ));
        }
        if !caller.rights.include(role) || caller.rights.are_limited() {
            return Err(Status::permission_denied(caller.denial_message(
                "a dashboard login cannot have more rights than its creator",
            )));
        }
        let allowed = |c: char| c.is_alphanumeric() || " -_.@".contains(c);
        let name = match name {
            "" => &caller.author.name,
            name if name.starts_with(char::is_alphanumeric)
                && name.chars().count() <= NAME_MAX
                && name.chars().all(allowed) =>
            {
                name
            }
            name => {
                return Err(Status::invalid_argument(format!(
                    "invalid name {name:?}: it must have 1 to {NAME_MAX} letters, digits, spaces, '-', '_', '.' or '@', and begin with a letter or digit"
                )));
            }
        };
        Ok(Self {
            name: name.to_owned(),
            role,
            certificate: None,
        })
    }

    /// Makes the login depend on the certificate of its creator, if that is a remote user.
    pub(crate) fn tied_to(
        mut self,
        creator: &Author,
        certificates: &[ClientCertificate],
    ) -> Result<Self, String> {
        if !creator.from.is_empty() {
            let name = &creator.name;
            let found = certificates.iter().find(|known| known.name == *name);
            let found = found.ok_or_else(|| {
                format!("cannot create a login: this manager knows no certificate of {name}")
            })?;
            self.certificate = Some(found.fingerprint.to_vec());
        }
        Ok(self)
    }

    /// Returns the fingerprint of the certificate whose revocation ends the login.
    pub(crate) fn certificate(&self) -> Option<&[u8]> {
        self.certificate.as_deref()
    }

    /// Returns the name under which the audit log records the login's changes.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the login's rights.
    #[must_use]
    pub fn rights(&self) -> Rights {
        Rights {
            role: self.role.into(),
            ..Rights::default()
        }
    }

    /// Returns the principal for a request of this login from the browser at `peer`.
    pub(crate) fn principal(&self, peer: IpAddr) -> Principal {
        Principal {
            author: Author {
                name: self.name.clone(),
                from: format!("{peer} (dashboard)"),
            },
            rights: self.rights(),
        }
    }
}

/// What a link or a session grants, and until when.
#[derive(Debug)]
struct Grant {
    login: Login,
    expires: Instant,
}

/// Maps the SHA-256 digest of each secret to its grant. Storing only digests keeps secrets
/// out of this process's memory and prevents timing attacks on the comparison.
type Secrets = HashMap<[u8; 32], Grant>;

/// The valid login links and sessions.
#[derive(Debug, Default)]
pub struct Auth {
    links: Secrets,
    sessions: Secrets,
}

fn digest(secret: &str) -> [u8; 32] {
    Sha256::digest(secret.as_bytes()).into()
}

/// Returns an identifier for a session that does not reveal its secret.
pub fn session_id(secret: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(secret))
}

fn add(secrets: &mut Secrets, login: Login, now: Instant, life: Duration) -> String {
    secrets.retain(|_, grant| now < grant.expires);
    if secrets.len() >= SECRETS_MAX {
        let oldest = secrets.iter().min_by_key(|(_, grant)| grant.expires);
        if let Some(oldest) = oldest.map(|(digest, _)| *digest) {
            secrets.remove(&oldest);
        }
    }
    let secret = BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
    let expires = now + life;
    secrets.insert(digest(&secret), Grant { login, expires });
    secret
}

impl Auth {
    /// Creates the secret for a new login link.
    pub fn create_link(&mut self, login: Login, now: Instant) -> String {
        add(&mut self.links, login, now, LINK_LIFE)
    }

    /// Exchanges a login link's secret for a new session's secret. Returns `None` if the link is
    /// unknown, has expired or was already used.
    pub fn redeem(&mut self, secret: &str, now: Instant) -> Option<String> {
        let link = self.links.remove(&digest(secret))?;
        (now < link.expires).then(|| add(&mut self.sessions, link.login, now, SESSION_LIFE))
    }

    /// Returns the login of the session with this secret, unless it has expired.
    pub fn session(&self, secret: &str, now: Instant) -> Option<Login> {
        let grant = self.sessions.get(&digest(secret))?;
        (now < grant.expires).then(|| grant.login.clone())
    }

    /// Revokes one session.
    pub fn log_out(&mut self, secret: &str) {
        self.sessions.remove(&digest(secret));
    }

    /// Revokes all links and sessions.
    pub fn revoke_all(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rights(role: PersonRole) -> Rights {
        Rights {
            role: role.into(),
            ..Rights::default()
        }
    }

    fn reader() -> Login {
        Login::new(&Principal::admin("root"), "ann", &rights(PersonRole::Read)).unwrap()
    }

    #[test]
    fn a_login_has_a_valid_name_and_no_more_rights_than_its_creator() {
        let root = Principal::admin("root");
        let admin = rights(PersonRole::Admin);
        assert_eq!(Login::new(&root, "", &admin).unwrap().name(), "root");
        for name in ["a\nb", " a", "<b>", &"a".repeat(NAME_MAX + 1)] {
            assert!(Login::new(&root, name, &admin).is_err(), "{name:?}");
        }
        let deployer = Principal {
            rights: rights(PersonRole::Deploy),
            ..root.clone()
        };
        assert!(Login::new(&deployer, "", &admin).is_err());
        assert!(Login::new(&deployer, "", &rights(PersonRole::Read)).is_ok());
        let mut limited = rights(PersonRole::Read);
        limited.labels.insert("team".to_owned(), "shop".to_owned());
        assert!(Login::new(&root, "", &limited).is_err());
        let limited = Principal {
            rights: limited,
            ..root.clone()
        };
        assert!(Login::new(&limited, "", &rights(PersonRole::Read)).is_err());
        assert!(Login::new(&root, "", &Rights { role: 7, ..admin }).is_err());
    }

    #[test]
    fn only_a_remote_users_login_depends_on_a_certificate() {
        let known = [ClientCertificate {
            name: "root".to_owned(),
            fingerprint: vec![7].into(),
            ..ClientCertificate::default()
        }];
        let local = Principal::admin("root").author;
        let remote = Author {
            from: "192.0.2.1".to_owned(),
            ..local.clone()
        };
        let tied = |creator| reader().tied_to(creator, &known).unwrap();
        assert_eq!(tied(&local).certificate(), None);
        assert_eq!(tied(&remote).certificate(), Some(&[7][..]));
        assert!(reader().tied_to(&remote, &[]).is_err());
    }

    #[test]
    fn a_link_works_once_and_expires() {
        let (mut auth, now) = (Auth::default(), Instant::now());
        let link = auth.create_link(reader(), now);
        let session = auth.redeem(&link, now).unwrap();
        assert_eq!(auth.redeem(&link, now), None, "once");
        assert_eq!(auth.session(&session, now).unwrap(), reader());
        assert!(auth.session(&link, now).is_none());
        assert!(auth.session(&session, now + SESSION_LIFE).is_none());
        let late = auth.create_link(reader(), now);
        assert_eq!(auth.redeem(&late, now + LINK_LIFE), None);
        assert_eq!(auth.redeem("", now), None);
        auth.revoke_all();
        assert!(auth.session(&session, now).is_none());
    }

    #[test]
    fn the_oldest_link_is_evicted_at_the_limit() {
        let (mut auth, now) = (Auth::default(), Instant::now());
        let first = auth.create_link(reader(), now);
        for more in 1..=SECRETS_MAX as u64 {
            auth.create_link(reader(), now + Duration::from_millis(more));
        }
        assert_eq!(auth.links.len(), SECRETS_MAX);
        assert_eq!(auth.redeem(&first, now), None);
    }
}
