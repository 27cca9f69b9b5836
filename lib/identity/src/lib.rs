//! Certificates, key files, join tokens, mutual TLS and authorization of gRPC methods.
//!
//! Depends only on the API types; both managers and agents use it. The wall clock is read only to
//! check and renew certificates.

pub mod admission;
pub mod authorize;
pub mod ca;
pub mod caller;
pub mod cert;
pub mod docker;
mod error_message;
pub mod expired;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod host_certificate;
pub mod identity;
pub mod join;
pub mod keystore;
pub mod net;
pub mod principal;
pub mod proof;
mod read_budget;
pub mod renew;
pub mod server;
pub mod token;
pub mod tunnel;
mod until_sent;
mod verify;

#[cfg(test)]
mod testing;

pub use authorize::{
    Allowed, AuthError, AuthorizeLayer, Check, Recheck, TABLE, authorize, is_removed, removed,
};
pub use ca::{CaError, NewKey, RootCa, RootDigest};
pub use caller::{Caller, ConnectionInfo, PeerIdentity, principal_of, remote_addr};
pub use cert::{CertError, Leaf, Renewal, Validity};
pub use docker::{ClientKey, DockerServer, Fingerprint};
pub use identity::{AddrError, Identity, IdentityError, KeyMaterial, SESSION_CONNECT_MAX};
pub use join::{JoinError, fetch_root, is_manager, request_certificate, request_with};
pub use keystore::{KeyStore, KeyStoreError, Stored, UnlockKey};
pub use net::{Net, Tcp, UNACKNOWLEDGED_MAX};
pub use principal::Principal;
pub use renew::{Granted, RenewError, keep_renewed, renew};
pub use server::{Connection, Limits, Listener, LocalListener, grpc_server};
pub use swarm_seal::DataKey;
pub use token::{JoinToken, TokenError, role_of, same_token};
pub use tunnel::Tunnel;
pub use until_sent::UntilSent;

#[cfg(test)]
mod tests;
