//! Matches requests to handlers. Pure, except for calling the handler.

use std::future::Future;
use std::pin::Pin;

use http::Method;
use swarm_identity::principal::Permission;

use crate::request::ApiRequest;
use crate::response::ApiResult;

type Handler =
    Box<dyn Fn(ApiRequest) -> Pin<Box<dyn Future<Output = ApiResult> + Send>> + Send + Sync>;

/// An entry of the route table.
pub struct Route {
    method: Method,
    /// The segments of the path pattern.
    pattern: Vec<&'static str>,
    handler: Handler,
    /// Whether responses depend only on the managers' state and may be cached.
    pub(crate) is_cached: bool,
    /// Whether responses may have secret values that the gRPC services have not filtered.
    pub(crate) has_values: bool,
    /// The required permission. By default, read-only HTTP methods need a user who may read the
    /// whole cluster, and all other methods need the admin role.
    pub(crate) need: Permission,
}

/// Creates a route. In `pattern`, "{id}" matches one path segment and "{name*}" matches one or
/// more, as in image names.
pub fn route<F>(method: Method, pattern: &'static str, handler: fn(ApiRequest) -> F) -> Route
where
    F: Future<Output = ApiResult> + Send + 'static,
{
    Route {
        need: if method.is_safe() {
            Permission::ReadAll
        } else {
            Permission::Admin
        },
        method,
        pattern: parts(pattern),
        handler: Box::new(move |req| Box::pin(handler(req))),
        is_cached: false,
        has_values: false,
    }
}

/// Defines a route constructor for each HTTP method.
macro_rules! methods {
    ($($name:ident $method:ident)*) => {
        $(
            /// See [`route`].
            pub fn $name<F>(pattern: &'static str, handler: fn(ApiRequest) -> F) -> Route
            where
                F: Future<Output = ApiResult> + Send + 'static,
            {
                route(Method::$method, pattern, handler)
            }
        )*
    };
}

methods! { get GET head HEAD post POST put PUT delete DELETE options OPTIONS }

/// The names and values of a path's variables.
pub type Variables = Vec<(&'static str, String)>;

impl Route {
    /// Enables the response cache, for routes that depend only on the managers' state.
    #[must_use]
    pub fn cached(self) -> Self {
        Self {
            is_cached: true,
            ..self
        }
    }

    /// Hides the values of variables and options in the responses from all users but admins, who
    /// alone may change containers and volumes.
    #[must_use]
    pub fn with_values(self) -> Self {
        Self {
            has_values: true,
            ..self
        }
    }

    /// Admits users of any role and leaves authorization to the gRPC services. Use it for handlers
    /// that act only through those services.
    #[must_use]
    pub fn authorized_by_grpc(self) -> Self {
        Self {
            need: Permission::Read,
            ..self
        }
    }

    /// Requires the admin role, for routes that read files or processes, which may hold secrets.
    #[must_use]
    pub fn for_admins(self) -> Self {
        Self {
            need: Permission::Admin,
            ..self
        }
    }

    /// Calls the handler.
    pub fn call(&self, req: ApiRequest) -> Pin<Box<dyn Future<Output = ApiResult> + Send>> {
        (self.handler)(req)
    }
}

/// Returns the first matching route and its variables. `path` is decoded and has no version prefix.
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
    // Try the longest match first: "images/a/json/json" refers to the image "a/json".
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
    fn variables_match_one_segment_or_several() {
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
