//! Describes the changes of certificates and of the cluster's images. Pure.

use swarm_proto::v1::{Certificate, ClusterImage};
use swarm_store::State;

/// Returns the action and its detail, unless only the cluster's own bookkeeping has changed.
pub(super) fn of_certificate(
    old: Option<&Certificate>,
    new: &Certificate,
) -> Option<(String, String)> {
    let blank = Certificate::default();
    let old = old.unwrap_or(&blank);
    let chain = |record: &Certificate| record.issued.as_ref().map(|it| it.chain_pem.clone());
    let url = |record: &Certificate| record.order.as_ref().map(|it| it.url.clone());
    let (action, detail) = match (&new.issued, &new.failure) {
        (Some(issued), _) if chain(old) != chain(new) => {
            ("issue", format!("valid until {}", issued.not_after?))
        }
        (_, Some(failure)) if old.failure != new.failure => ("fail", failure.cause.clone()),
        _ if new.to_revoke.len() > old.to_revoke.len() => ("revoke", String::new()),
        _ if new.requested_at.is_some() && new.requested_at != old.requested_at => {
            ("renew", String::new())
        }
        _ if new.order.is_some() && url(old) != url(new) => ("order", String::new()),
        _ => return None,
    };
    Some((action.to_owned(), detail))
}

/// Returns the action and its detail, unless only the cluster's own bookkeeping has changed.
pub(super) fn of_image(
    state: &State,
    old: Option<&ClusterImage>,
    new: &ClusterImage,
) -> Option<(String, String)> {
    if !new.is_pushed() {
        return None;
    }
    let Some(old) = old.filter(|old| old.push_index == new.push_index) else {
        return Some(("push".to_owned(), new.digest.clone()));
    };
    let hosts: Vec<&str> = new.holders().map(|id| state.hostname_of(id)).collect();
    let has_moved = !old.holders().eq(new.holders());
    has_moved.then(|| ("update".to_owned(), format!("kept on {}", hosts.join(", "))))
}
