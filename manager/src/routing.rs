//! Predicts where the proxies send a request, to check a change of routes. Pure.

pub(crate) mod served;

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::routes::wildcard_of;
use swarm_proto::v1::Route;
use swarm_store::State;

/// The number of redirects after which browsers give up.
const REDIRECTS_MAX: usize = 20;

/// Routes by host name and path prefix.
#[derive(Default)]
pub(crate) struct Routing<'a>(BTreeMap<&'a str, BTreeMap<&'a str, &'a Route>>);

impl<'a> Routing<'a> {
    pub fn of(routes: impl IntoIterator<Item = &'a Route>) -> Self {
        let mut all = Self::default();
        for route in routes {
            all.0
                .entry(&route.host)
                .or_default()
                .insert(&route.path, route);
        }
        all
    }

    /// Returns the route that serves `address`, which is a host name and a path.
    fn find(&self, address: &str) -> Option<&'a Route> {
        let Route { host, path, .. } = Route::at(address);
        let routes = self
            .0
            .get(&*host)
            .or_else(|| self.0.get(&*wildcard_of(&host)?))?;
        std::iter::successors(Some(&*path), |path| Some(path.rsplit_once('/')?.0))
            .find_map(|prefix| routes.get(prefix).copied())
    }

    /// Returns each address that `after` serves with fewer access rules, and the names of those rules.
    pub fn lost_rules(&self, after: &Self) -> Vec<(String, String)> {
        let all = self
            .0
            .values()
            .chain(after.0.values())
            .flat_map(BTreeMap::values);
        let addresses = BTreeSet::from_iter(all.map(|it| it.address()));
        let lost = addresses.into_iter().filter_map(|address| {
            let kept = rules(after.find(&address)?);
            let mut lost = rules(self.find(&address)?);
            lost.retain(|it| !kept.contains(it));
            (!lost.is_empty()).then(|| (address, lost.join(" and ")))
        });
        lost.collect()
    }

    /// Whether a request for the address of `route` is redirected without end.
    pub fn loops(&self, route: &Route) -> bool {
        let follow = |address: &String| {
            let route = self.find(address).filter(|it| it.task_port().is_none())?;
            let stripped = if route.strip_prefix {
                route.path.len()
            } else {
                0
            };
            Some(format!(
                "{}{}",
                route.redirect,
                &Route::at(address).path[stripped..]
            ))
        };
        route.task_port().is_none()
            && std::iter::successors(Some(route.address()), follow)
                .nth(REDIRECTS_MAX)
                .is_some()
    }
}

/// Returns the [`Routing::lost_rules`] if one service's routes change from `old` to `new`.
pub(crate) fn lost_rules(state: &State, old: &[Route], new: &[Route]) -> Vec<(String, String)> {
    if old == new {
        return Vec::new();
    }
    let others = Vec::from_iter(state.routes().map(|it| it.1).filter(|it| !old.contains(it)));
    let [before, after] = [old, new].map(|own| Routing::of(others.iter().copied().chain(own)));
    before.lost_rules(&after)
}

/// Names the access rules of `route`.
fn rules(route: &Route) -> Vec<&'static str> {
    let all = [
        ("allow", !route.allow.is_empty()),
        ("basic-auth", !route.basic_auth.is_empty()),
        ("forward-auth", route.forward_auth.is_some()),
    ];
    all.iter().filter(|it| it.1).map(|it| it.0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses addresses. "!" adds an access rule, and ">" a redirect.
    fn routes(text: &str) -> Vec<Route> {
        let route = |word: &str| {
            let (address, redirect) = word.split_once('>').unwrap_or((word, ""));
            Route {
                redirect: redirect.to_owned(),
                basic_auth: if word.ends_with('!') { "users" } else { "" }.to_owned(),
                ..Route::at(address.trim_end_matches('!'))
            }
        };
        text.split_whitespace().map(route).collect()
    }

    #[test]
    fn every_change_that_opens_a_protected_address_is_found() {
        for (old, new, opened) in [
            ("a.b!", "a.b", "a.b"),
            ("a.b a.b/admin!", "a.b", "a.b/admin"),
            (
                "a.b/admin!",
                "a.b/admin! a.b/admin/x a.b/administrator",
                "a.b/admin/x",
            ),
            ("*.a.b!", "*.a.b! c.a.b", "c.a.b"),
            ("a.b! a.b/admin!", "a.b!", ""),
            ("a.b/admin!", "", ""),
            ("a.b", "a.b!", ""),
        ] {
            let lost = lost_rules(&State::default(), &routes(old), &routes(new));
            assert_eq!(
                String::from_iter(lost.into_iter().map(|it| it.0)),
                opened,
                "{old} to {new}"
            );
        }
    }

    #[test]
    fn a_redirect_loops_unless_it_reaches_a_task_or_leaves_the_cluster() {
        for (all, loops) in [
            ("a.b>c.b c.b>a.b", true),
            ("a.b>a.b/app", true),
            ("*.a.b>www.a.b", true),
            ("a.b>a.b/app a.b/app", false),
            ("a.b>c.b c.b>d.b", false),
        ] {
            let routes = routes(all);
            assert_eq!(Routing::of(&routes).loops(&routes[0]), loops, "{all}");
        }
    }
}
