//! The files of the web application, compiled into the program.

use std::path::Path;

/// Pairs each path below `web/` with its content.
macro_rules! files {
    ($($path:literal),* $(,)?) => {
        &[$(($path, include_str!(concat!("../web", $path)))),*]
    };
}

const FILES: &[(&str, &str)] = files![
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
    "/views/routes.js",
    "/views/services.js",
    "/views/stacks.js",
    "/views/tasks.js",
    "/views/traffic.js",
    "/vendor/preact.js",
    "/vendor/xterm.css",
    "/vendor/xterm.js",
];

/// The first path segments of the views. The application's router handles the rest of the path.
const VIEWS: [&str; 14] = [
    "", "stacks", "services", "jobs", "tasks", "routes", "nodes", "networks", "volumes", "secrets",
    "configs", "traffic", "events", "audit",
];

/// A content type and the content.
pub type File = (&'static str, &'static str);

/// The page that every view loads.
pub const PAGE: File = (
    "text/html; charset=utf-8",
    include_str!("../web/index.html"),
);

/// Returns the file at a URL path.
pub fn find(path: &str) -> Option<File> {
    let is_view = path
        .split('/')
        .nth(1)
        .is_some_and(|first| VIEWS.contains(&first));
    if is_view {
        return Some(PAGE);
    }
    let (_, content) = FILES.iter().find(|(known, _)| *known == path)?;
    let kind = match Path::new(path).extension()?.to_str()? {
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

    /// A module that is only found through an import costs a round trip per level of imports.
    #[test]
    fn the_page_names_every_file_except_those_of_the_terminal() {
        for (path, _) in FILES.iter().filter(|(path, _)| !path.contains("xterm")) {
            assert!(PAGE.1.contains(&format!("\"{path}\"")), "{path}");
        }
    }

    #[test]
    fn views_get_the_page_and_api_routes_do_not() {
        assert_eq!(find("/services/app.js/logs"), find("/"));
        assert!(find("/").is_some() && find("/api/live").is_none());
    }
}
