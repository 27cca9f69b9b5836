//! Converts a service's `x-routes`.

use std::collections::BTreeMap;

use swarm_flag_values as flag_values;
use swarm_proto::v1::{Route, Routes};

use super::fields::{Field, Fields};
use super::objects::File;
use super::yaml::Node;

/// The key. Its prefix keeps the file valid for Docker Compose.
pub const KEY: &str = "x-routes";

/// The keys that are named like a field of `--route`, and take the same values.
const OPTIONS: [&str; 7] = [
    "allow",
    "basic_auth",
    "forward_auth",
    "forward_auth_header",
    "header",
    "redirect",
    "timeout",
];
const OTHER_KEYS: [&str; 8] = [
    "host",
    "affinity",
    "allow_preflight",
    "max_body",
    "path",
    "port",
    "strip_prefix",
    "tls_secret",
];

type Secrets<'a> = BTreeMap<String, File<'a>>;

/// Returns the routes of a service, if it has any. `services` are the short names of the stack's.
pub fn routes(service: &Fields<'_>, secrets: &Secrets<'_>, services: &[&str]) -> Option<Routes> {
    let items = service.items(KEY);
    let routes = items.iter().filter_map(|it| route(it, secrets, services));
    let routes: Vec<Route> = routes.collect();
    (!routes.is_empty()).then(|| routes.into())
}

/// Returns the short names of the secrets that an item of [`KEY`] refers to.
pub fn secret_names(item: &Node) -> Vec<String> {
    let Some(text) = item.text() else {
        let names = ["tls_secret", "basic_auth"].map(|key| item.get(key)?.text());
        return names.into_iter().flatten().map(str::to_owned).collect();
    };
    let route = flag_values::route(text).unwrap_or_default();
    route.secrets().map(str::to_owned).collect()
}

fn route(field: &Field<'_>, secrets: &Secrets<'_>, services: &[&str]) -> Option<Route> {
    let route = if field.is_map() {
        long(&field.map(&[&OTHER_KEYS[..], &OPTIONS].concat()))
    } else {
        flag_values::route(field.text()?)
    };
    let mut route = route.map_err(|message| field.problem(message)).ok()?;
    for name in [&mut route.tls_secret, &mut route.basic_auth] {
        match secrets.get(name.as_str()) {
            _ if name.is_empty() => {}
            Some(secret) => name.clone_from(&secret.name),
            None => {
                field.problem(format!(
                    "{name:?} is not declared in the top-level `secrets:`: add it there"
                ));
                return None;
            }
        }
    }
    if let Some(auth) = &mut route.forward_auth
        && services.contains(&auth.service.as_str())
    {
        auth.service = format!("{}_{}", field.context.stack, auth.service);
    }
    Some(route)
}

fn long(fields: &Fields<'_>) -> Result<Route, String> {
    let size = fields.get("max_body").and_then(|size| size.size());
    let mut route = Route {
        port: fields.get("port").and_then(|it| it.integer()).unwrap_or(0),
        tls_secret: fields.text("tls_secret"),
        max_body: size
            .unwrap_or(0)
            .try_into()
            .map_err(|_| "max_body must not be negative")?,
        strip_prefix: fields.boolean("strip_prefix"),
        allow_preflight: fields.boolean("allow_preflight"),
        affinity: fields.boolean("affinity"),
        ..Route::at(&fields.text("host"))
    };
    route.path += fields.text("path").trim_end_matches('/');
    for key in OPTIONS {
        let values = match (key, fields.get(key)) {
            (_, None) => Vec::new(),
            ("header", Some(given)) => headers(&given),
            ("allow" | "forward_auth_header", Some(given)) => given.texts(),
            (_, Some(given)) => vec![given.text().unwrap_or_default().to_owned()],
        };
        let is_rule = matches!(key, "allow" | "basic_auth" | "forward_auth");
        if is_rule && values.is_empty() && fields.field.node.get(key).is_some() {
            return Err(format!(
                "{key} is empty: give it a value, or remove it to let everyone in"
            ));
        }
        for value in values {
            let set = flag_values::route_field(&mut route, &key.replace('_', "-"), &value);
            set.map_err(|rule| format!("invalid {key} {value:?}: {rule}"))?;
        }
    }
    route.validate().map(|()| route)
}

/// Returns "Name: value" for each header. Without quotes, YAML reads that text as a map.
fn headers(given: &Field<'_>) -> Vec<String> {
    let items = if given.is_map() {
        vec![given.clone()]
    } else {
        given.one_or_more()
    };
    let mut lines = Vec::new();
    for item in items {
        if item.is_map() {
            let pairs = item.pairs().into_iter();
            lines.extend(pairs.map(|it| format!("{}: {}", it.name, it.value.unwrap_or_default())));
        } else {
            lines.extend(item.text().map(str::to_owned));
        }
    }
    lines
}
