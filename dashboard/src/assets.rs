//! The files of the web application, compiled into the program.

use std::path::Path;

/// Pairs each path below `web/` with its content.
macro_rules! files {
    ($($path:literal),* $(,)?) => {
        &[$(($path, include_str!(concat!("../web", $path)))),*]
    };
}

const FILES: &[(&str, &str)] = files![
    "/index.html",
    "/style.css",
    "/app.js",
    "/shell.js",
    "/core/api.js",
    "/core/cluster.js",
    "/core/format.js",
    "/core/preact.js",
    "/core/router.js",
    "/parts/actions.js",
    "/parts/basics.js",
    "/parts/charts.js",
    "/parts/events.js",
    "/parts/health.js",
    "/parts/logs.js",
    "/parts/search.js",
    "/parts/settings.js",
    "/parts/table.js",
    "/parts/terminal.js",
    "/views/nodes.js",
    "/views/overview.js",
    "/views/resources.js",
    "/views/services.js",
    "/views/stacks.js",
    "/views/tasks.js",
    "/views/traffic.js",
    "/vendor/preact.js",
    "/vendor/xterm.css",
    "/vendor/xterm.js",
];

/// The first path segments of the views. The application's router handles the rest of the path.
const VIEWS: [&str; 13] = [
    "", "stacks", "services", "jobs", "tasks", "nodes", "networks", "volumes", "secrets",
    "configs", "traffic", "events", "audit",
];

/// Returns the content type and content of the file at a URL path. Every view is `index.html`.
pub fn find(path: &str) -> Option<(&'static str, &'static str)> {
    let is_view = path
        .split('/')
        .nth(1)
        .is_some_and(|first| VIEWS.contains(&first));
    let path = if is_view { "/index.html" } else { path };
    let (_, content) = FILES.iter().find(|(known, _)| *known == path)?;
    let kind = match Path::new(path).extension()?.to_str()? {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    };
    Some((kind, content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_imported_module_is_served() {
        for (path, content) in FILES
            .iter()
            .filter(|(path, _)| !path.starts_with("/vendor/"))
        {
            for import in content.split(" from \"").skip(1) {
                let module = import.split('"').next().unwrap();
                assert!(find(module).is_some(), "{path} imports {module}");
            }
        }
    }

    #[test]
    fn views_get_the_page_and_api_routes_do_not() {
        assert_eq!(find("/services/app.js/logs"), find("/"));
        assert!(find("/").is_some() && find("/api/live").is_none());
    }
}
