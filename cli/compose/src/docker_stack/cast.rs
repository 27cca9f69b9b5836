//! The keys whose values `docker stack deploy` converts from strings after interpolation.

/// The keys that take a number or a boolean, wherever they occur in an object.
const TYPED: [&str; 18] = [
    "attachable",
    "disable",
    "external",
    "internal",
    "max_attempts",
    "max_failure_ratio",
    "max_replicas_per_node",
    "nocopy",
    "oom_score_adj",
    "parallelism",
    "privileged",
    "published",
    "read_only",
    "replicas",
    "retries",
    "stdin_open",
    "target",
    "tty",
];

/// Returns whether the value at `path` is a number or a boolean. A path starts with a section and
/// the name of an object.
pub fn is_typed(path: &[String]) -> bool {
    match path {
        [_, _, key, ..] if key == "ulimits" => true,
        [_, _, .., key] => TYPED.contains(&key.as_str()),
        _ => false,
    }
}

/// Returns whether the value at `path` is the mode of a secret or config.
pub fn is_file_mode(path: &[String]) -> bool {
    matches!(path, [_, _, list, key] if key == "mode" && (list == "secrets" || list == "configs"))
}
