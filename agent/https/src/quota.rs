//! Limits the connections and the requests of each client.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::{CLIENT_CONNECTIONS_MAX, CLIENT_REQUESTS_MAX};

/// For each client, its number of connections, and what it may start.
#[derive(Default)]
pub struct Quotas(Mutex<HashMap<IpAddr, (u32, Allowance)>>);

#[derive(Clone)]
struct Allowance {
    requests: Arc<Semaphore>,
    /// One permit, for hashing a password.
    hashing: Arc<Semaphore>,
}

/// Counts a connection against its client's limit until it is dropped.
pub struct Admission {
    quotas: Arc<Quotas>,
    network: IpAddr,
    allowance: Allowance,
}

/// The same for a request.
#[derive(Default)]
pub struct Permit {
    _held: Option<(OwnedSemaphorePermit, Arc<Admission>)>,
}

impl Quotas {
    /// Returns `None` if the client has too many connections.
    pub fn admit(self: &Arc<Self>, addr: IpAddr) -> Option<Arc<Admission>> {
        let network = match addr {
            IpAddr::V4(_) => addr,
            IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() >> 64 << 64).into(),
        };
        let mut clients = self.0.lock();
        let new = || Allowance {
            requests: Arc::new(Semaphore::new(CLIENT_REQUESTS_MAX)),
            hashing: Arc::new(Semaphore::new(1)),
        };
        let (count, allowance) = clients.entry(network).or_insert_with(|| (0, new()));
        (*count < CLIENT_CONNECTIONS_MAX).then(|| {
            *count += 1;
            Arc::new(Admission {
                quotas: Arc::clone(self),
                network,
                allowance: allowance.clone(),
            })
        })
    }
}

impl Admission {
    /// Returns `None` if the client has too many requests.
    pub fn permit(self: Arc<Self>) -> Option<Permit> {
        let permit = Arc::clone(&self.allowance.requests)
            .try_acquire_owned()
            .ok()?;
        let _held = Some((permit, self));
        Some(Permit { _held })
    }

    /// Waits until no other password of the client is being hashed.
    pub async fn hashing_turn(self: Arc<Self>) -> Option<Permit> {
        let permit = Arc::clone(&self.allowance.hashing).acquire_owned().await;
        let _held = Some((permit.ok()?, self));
        Some(Permit { _held })
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.quotas.0.lock().entry(self.network) {
            count.get_mut().0 -= 1;
            if count.get().0 == 0 {
                count.remove();
            }
        }
    }
}
