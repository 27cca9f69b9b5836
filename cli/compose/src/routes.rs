//! Converts a service's `x-routes`.

use std::collections::BTreeMap;

use swarm_flag_values as flag_values;
use swarm_proto::v1::{Route, Routes};

use super::fields::{Field, Fields};
use super::objects::File;

/// The key. Its prefix keeps the file valid for Docker Compose.
pub const KEY: &str = "x-routes";

type Secrets<'a> = BTreeMap<String, File<'a>>;

/// Returns the routes of a service, if it has any.
pub fn routes(service: &Fields<'_>, secrets: &Secrets<'_>) -> Option<Routes> {
    let items = service.items(KEY);
    let routes: Vec<Route> = items.iter().filter_map(|it| route(it, secrets)).collect();
    (!routes.is_empty()).then(|| routes.into())
}

fn route(field: &Field<'_>, secrets: &Secrets<'_>) -> Option<Route> {
    let route = match field.is_map() {
        true => long(&field.map(&["host", "max_body", "path", "port", "tls_secret"])),
        false => flag_values::route(field.text()?),
    };
    let mut route = route.map_err(|message| field.problem(message)).ok()?;
    if !route.tls_secret.is_empty() {
        let Some(secret) = secrets.get(&route.tls_secret) else {
            let short = &route.tls_secret;
            field.problem(format!(
                "{short:?} is not declared in the top-level `secrets:`: add it there"
            ));
            return None;
        };
        route.tls_secret.clone_from(&secret.name);
    }
    Some(route)
}

fn long(fields: &Fields<'_>) -> Result<Route, String> {
    let size = fields.get("max_body").and_then(|size| size.size());
    let route = Route {
        port: fields.get("port").and_then(|it| it.integer()).unwrap_or(0),
        tls_secret: fields.text("tls_secret"),
        max_body: (size.unwrap_or(0).try_into()).map_err(|_| "max_body must not be negative")?,
        ..Route::at(&fields.text("host"))
    };
    let path = format!(
        "{}{}",
        route.path,
        fields.text("path").trim_end_matches('/')
    );
    let route = Route { path, ..route };
    route.validate().map(|()| route)
}
