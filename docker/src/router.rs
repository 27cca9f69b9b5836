//! Finds the handler of a request. Pure but for the call of the handler.

use std::future::Future;
use std::pin::Pin;

use http::Method;
use swarm_identity::person::Need;

use crate::answer::Reply;
use crate::call::Call;

type Handler = Box<dyn Fn(Call) -> Pin<Box<dyn Future<Output = Reply> + Send>> + Send + Sync>;

/// A line of the table of routes.
pub struct Route {
    method: Method,
    /// The parts of its path.
    pattern: Vec<&'static str>,
    handler: Handler,
    /// Its answers only depend on what the managers have.
    pub(crate) is_shared: bool,
    /// What a person must have. Unless the table says otherwise: no limits for looking, and the role admin for all else.
    pub(crate) need: Need,
}

/// `pattern` has variables: "{id}" is one part of the path, "{name*}" one or more, as for names of images.
pub fn route<F>(method: Method, pattern: &'static str, handler: fn(Call) -> F) -> Route
where
    F: Future<Output = Reply> + Send + 'static,
{
    Route {
        need: if method.is_safe() {
            Need::ReadAll
        } else {
            Need::Admin
        },
        method,
        pattern: parts(pattern),
        handler: Box::new(move |call| Box::pin(handler(call))),
        is_shared: false,
    }
}

/// A line of the table, by its method.
macro_rules! methods {
    ($($name:ident $method:ident)*) => {
        $(
            /// See [`route`].
            pub fn $name<F>(pattern: &'static str, handler: fn(Call) -> F) -> Route
            where
                F: Future<Output = Reply> + Send + 'static,
            {
                route(Method::$method, pattern, handler)
            }
        )*
    };
}

methods! { get GET head HEAD post POST put PUT delete DELETE }

/// What a path's variables are.
pub type Variables = Vec<(&'static str, String)>;

impl Route {
    /// Its answers only depend on what the managers have: one is for all who ask the same.
    #[must_use]
    pub fn shared(self) -> Self {
        Self {
            is_shared: true,
            ..self
        }
    }

    /// It only calls the node's gRPC services, which check the person's rights themselves.
    #[must_use]
    pub fn checked_behind(self) -> Self {
        Self {
            need: Need::Read,
            ..self
        }
    }

    /// It reads files or processes, which may hold secrets.
    #[must_use]
    pub fn for_admins(self) -> Self {
        Self {
            need: Need::Admin,
            ..self
        }
    }

    /// Calls the handler.
    pub fn call(&self, call: Call) -> Pin<Box<dyn Future<Output = Reply> + Send>> {
        (self.handler)(call)
    }
}

/// The first route that takes the request, and its variables. `path` is decoded, without the version.
#[must_use]
pub fn find<'a>(
    routes: &'a [Route],
    method: &Method,
    path: &str,
) -> Option<(&'a Route, Variables)> {
    let parts = parts(path);
    let mut routes = routes.iter().filter(|route| route.method == method);
    routes.find_map(|route| Some((route, matched(&route.pattern, &parts)?)))
}

fn parts(path: &str) -> Vec<&str> {
    path.trim_start_matches('/').split('/').collect()
}

fn matched(pattern: &[&'static str], parts: &[&str]) -> Option<Variables> {
    let Some((first, pattern)) = pattern.split_first() else {
        return parts.is_empty().then(Variables::new);
    };
    let variable = first
        .strip_prefix('{')
        .and_then(|name| name.strip_suffix('}'));
    let Some(name) = variable else {
        let (part, parts) = parts.split_first()?;
        return (part == first).then(|| matched(pattern, parts))?;
    };
    let (name, longest) = match name.strip_suffix('*') {
        Some(name) => (name, parts.len()),
        None => (name, 1),
    };
    // The longest name first: "images/a/json/json" is about the image "a/json".
    (1..=longest.min(parts.len())).rev().find_map(|length| {
        let value = parts[..length].join("/");
        if value.is_empty() {
            return None;
        }
        let mut variables = matched(pattern, &parts[length..])?;
        variables.push((name, value));
        Some(variables)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(pattern: &'static str, path: &str) -> Option<Variables> {
        matched(&parts(pattern), &parts(path))
    }

    #[test]
    fn variables_are_one_part_or_several() {
        assert_eq!(
            variables("services/create", "services/create"),
            Some(vec![])
        );
        assert_eq!(
            variables("services/{id}/update", "services/web/update"),
            Some(vec![("id", "web".to_owned())])
        );
        assert_eq!(
            variables("images/{name*}/json", "images/docker.io/library/nginx/json"),
            Some(vec![("name", "docker.io/library/nginx".to_owned())])
        );
        for (pattern, path) in [
            ("services/{id}", "services"),
            ("services/{id}", "services/"),
            ("services/{id}", "services/a/b"),
            ("images/{name*}/json", "images/json"),
            ("info", "info/"),
        ] {
            assert_eq!(variables(pattern, path), None, "{pattern} {path}");
        }
    }
}
