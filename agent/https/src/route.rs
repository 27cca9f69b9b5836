//! One route: its options, and its backends, of which it takes the nearest in turn.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::header::SET_COOKIE;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;
use swarm_proto::routes::network;
use swarm_proto::v1;

use crate::affinity::{Cookie, Token};
use crate::backend::Backend;
use crate::limits::SENDS_MAX;
use crate::traffic::Traffic;

/// Backends, grouped by distance, nearest first. No group is empty.
pub type Tiers = Vec<Vec<Arc<Backend>>>;

pub struct Route {
    pub service: Arc<str>,
    pub spec: v1::Route,
    pub allow: Vec<IpNet>,
    pub affinity: Option<Cookie>,
    /// The headers that the service believes, because one of its routes takes them from an
    /// authentication service.
    pub identity_headers: Vec<HeaderName>,
    response_headers: Vec<(HeaderName, HeaderValue)>,
    pub traffic: Arc<Traffic>,
    tiers: Tiers,
    turn: AtomicUsize,
}

impl Route {
    /// Continues the turns of `before`, and its traffic if that went to the same place.
    pub fn new(
        service: &str,
        spec: &v1::Route,
        identity_headers: Vec<HeaderName>,
        tiers: Tiers,
        before: Option<&Self>,
    ) -> Self {
        let headers = spec.response_headers.iter();
        let headers = headers.filter_map(|(name, value)| name.parse().ok().zip(value.parse().ok()));
        let same = before.filter(|it| {
            &*it.service == service && it.spec.has_address_of(spec) && it.spec.port == spec.port
        });
        Self {
            traffic: same.map_or_else(Arc::default, |it| Arc::clone(&it.traffic)),
            service: service.into(),
            spec: spec.clone(),
            allow: spec.allow.iter().flat_map(|it| network(it)).collect(),
            affinity: spec.affinity.then(|| Cookie::of(service)),
            identity_headers,
            response_headers: headers.collect(),
            tiers,
            turn: before
                .map_or(0, |it| it.turn.load(Ordering::Relaxed))
                .into(),
        }
    }

    /// Returns the route's own limit for a response to begin.
    pub fn timeout(&self) -> Option<Duration> {
        self.spec.timeout?.try_into().ok()
    }

    /// Returns the target without the prefix, if the route strips it.
    pub fn stripped(&self, target: &PathAndQuery) -> Option<String> {
        let prefix = self.spec.strip_prefix.then_some(&self.spec.path)?;
        let rest = target.as_str().strip_prefix(prefix)?;
        let has_path = rest.starts_with('/') || self.spec.redirect.contains('/');
        let slash = if has_path { "" } else { "/" };
        Some(format!("{slash}{rest}"))
    }

    pub fn set_response_headers(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.response_headers {
            if value.is_empty() {
                headers.remove(name);
            } else if name == SET_COOKIE {
                headers.append(name, value.clone());
            } else {
                headers.insert(name, value.clone());
            }
        }
    }

    pub fn backends(&self) -> impl Iterator<Item = &Arc<Backend>> {
        self.tiers.iter().flatten()
    }

    pub fn backend_count(&self) -> usize {
        self.tiers.iter().map(Vec::len).sum()
    }

    /// Returns the backend that a client's cookie names, however distant it is.
    pub fn backend_with(&self, token: Token) -> Option<&Arc<Backend>> {
        self.tiers.iter().flatten().find(|it| it.token == token)
    }

    /// Returns the next of the nearest backends that are not in `tried`. Nearby backends may share a
    /// fault, so before the request runs out of attempts, it moves on to a tier that it has not tried.
    pub fn next_backend(&self, tried: &[SocketAddr]) -> Option<&Arc<Backend>> {
        // If retries advanced the turn, they would always skip the same distant backends.
        let step = usize::from(tried.is_empty() || self.tiers.len() == 1);
        let turn = self.turn.fetch_add(step, Ordering::Relaxed);
        let is_new = |backend: &Arc<Backend>| !tried.contains(&backend.addr);
        let moves_on = tried.len() + 1 >= SENDS_MAX as usize;
        let untried = self
            .tiers
            .iter()
            .filter(|tier| moves_on && tier.iter().all(is_new));
        untried.chain(&self.tiers).find_map(|tier| {
            let (before, after) = tier.split_at(turn.checked_rem(tier.len())?);
            after.iter().chain(before).find(|&backend| is_new(backend))
        })
    }
}
