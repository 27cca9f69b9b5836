//! Keeps in each host name's record only what is needed, and a copy of its secret's last usable
//! certificate. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_identity::host_certificate::{self, Leaf};
use swarm_pem::normalized;
use swarm_proto::actions::{create, remove, update};
use swarm_proto::id::random_id;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::{Certificate, IssuedCertificate, ObjectKind, StoreAction};
use swarm_store::State;

use super::{
    RETRY_MAX, config, expiry, hosts, is_ordered, loses_issuer, renewal_time, secret_data,
};

const PEM_BEGIN: &str = "-----BEGIN ";

/// Returns the writes that are due, and the later times at which others may be.
pub(crate) fn plan(state: &State, now: Duration) -> (Vec<StoreAction>, Vec<Duration>) {
    let hosts = hosts(state);
    let recorded = state.certificates().map(|it| &*it.host);
    let names: BTreeSet<&str> = hosts.keys().copied().chain(recorded).collect();
    let (mut actions, mut later) = (Vec::new(), Vec::new());
    let mut is_ahead = |time: Duration| {
        later.extend((time > now).then_some(time));
        time > now
    };
    for name in names {
        let (old, host) = (state.certificate_of(name), hosts.get(name));
        let mut new = old.map(|it| Certificate::clone(it)).unwrap_or_default();
        let secret = host.and_then(|host| host.secret);
        if let Some(pem) = secret.and_then(|secret| secret_data(state, secret))
            && !new.supplied.iter().any(|copy| is_copy(copy, pem))
            && let Ok(leaf) = host_certificate::check(pem, name)
        {
            let current = new.supplied.as_ref().filter(|it| expiry(it) > now);
            let current = current.or(new.issued.as_ref());
            let is_worse = current.is_some_and(|it| loses_issuer(&it.chain_pem, &leaf, now));
            match leaf.defect(now) {
                None if is_worse => {}
                None => new.supplied = Some(stored(pem, &leaf)),
                Some(_) => _ = is_ahead(leaf.not_before),
            }
        }
        new.supplied
            .take_if(|it| host.is_none() || !is_ahead(expiry(it)));
        new.to_revoke.retain(|it| is_ahead(expiry(it)));
        let is_needed = host.is_some_and(|host| is_ordered(state, name, host));
        if !is_needed {
            retire(&mut new, &mut is_ahead);
        } else if new.supplied.is_some() {
            new.issued.take_if(|it| expiry(it) <= now);
            if renewal_time(&new, &config(state)) > now {
                new.supplied = None;
            }
        }
        actions.extend(match old {
            None if is_empty(&new) => None,
            None => Some(create(Certificate {
                id: random_id(),
                host: name.to_owned(),
                ..new
            })),
            Some(old) if is_empty(&new) && !is_needed => {
                Some(remove(ObjectKind::Certificate, &old.id, old.version()))
            }
            Some(old) => (**old != new).then(|| update(new)),
        });
    }
    (actions, later)
}

/// Removes what is of no use if the host name needs an ACME certificate again. A valid certificate
/// is kept, and so is an order that may have one, because a CA limits how often it issues the same.
fn retire(record: &mut Certificate, is_ahead: &mut impl FnMut(Duration) -> bool) {
    record.requested_at = None;
    let to_revoke = &record.to_revoke;
    record.issued.take_if(|issued| {
        !is_ahead(expiry(issued)) || to_revoke.iter().any(|it| it.chain_pem == issued.chain_pem)
    });
    record.order.take_if(|order| {
        !order.finalized || !is_ahead(since_epoch(&order.since.unwrap_or_default()) + RETRY_MAX)
    });
    record.failure.take_if(|failure| {
        to_revoke.is_empty() && !is_ahead(since_epoch(&failure.held_until.unwrap_or_default()))
    });
}

fn is_empty(record: &Certificate) -> bool {
    (record.issued.is_none() && record.supplied.is_none() && record.to_revoke.is_empty())
        && (record.order.is_none() && record.failure.is_none())
}

/// Separates a chain from its key.
fn split(pem: &[u8]) -> (String, String) {
    let pem = normalized(pem);
    let blocks = pem.split(PEM_BEGIN).skip(1);
    let blocks = blocks.map(|block| format!("{PEM_BEGIN}{}\n", block.trim_end()));
    let (key, chain): (Vec<_>, Vec<_>) = blocks.partition(|it| {
        it.lines()
            .next()
            .is_some_and(|line| line.contains("PRIVATE KEY"))
    });
    (chain.concat(), key.concat())
}

fn is_copy(copy: &IssuedCertificate, pem: &[u8]) -> bool {
    let (chain, key) = split(pem);
    copy.chain_pem == chain && copy.key_pem == key
}

/// Returns the stored form of a chain with its key, from no known directory.
pub(crate) fn stored(pem: &[u8], leaf: &Leaf) -> IssuedCertificate {
    let (chain, key) = split(pem);
    IssuedCertificate {
        chain_pem: chain.into(),
        key_pem: key.into(),
        not_before: Some(timestamp(leaf.not_before)),
        not_after: Some(timestamp(leaf.not_after)),
        ..IssuedCertificate::default()
    }
}
