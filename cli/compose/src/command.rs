//! Converts a service's `entrypoint`, `command` and `healthcheck`.

use swarm_flag_values as flag_values;
use swarm_proto::port_check::PortCheck;
use swarm_proto::v1::HealthConfig;
use swarm_proto::validate::container as validate;

use super::fields::{Field, Fields};

/// Returns the entrypoint and the arguments.
pub fn program(service: &Fields<'_>) -> (Vec<String>, Vec<String>) {
    let (entrypoint, command) = (service.get("entrypoint"), service.get("command"));
    let program = entrypoint.as_ref().map(words).unwrap_or_default();
    let arguments = command.as_ref().map(words).unwrap_or_default();
    // In Docker's engine, an entrypoint of one empty word clears the image's entrypoint.
    let is_cleared = program == [""];
    if !program.is_empty() && !is_cleared {
        return (program, arguments);
    }
    match (entrypoint, command) {
        (Some(entrypoint), _) if arguments.is_empty() => {
            entrypoint.ignore("without a `command`, the image's entrypoint and command apply");
        }
        (Some(entrypoint), _) => {
            if !is_cleared {
                entrypoint.warn(
                    "clears the image's entrypoint, as in Compose; `docker stack deploy` would keep it",
                );
            }
            return (arguments, Vec::new());
        }
        (None, Some(command)) if arguments.is_empty() => {
            command.ignore("it is empty, so the image's command applies");
        }
        (None, _) => {}
    }
    (Vec::new(), arguments)
}

/// Reads a command, given either as a list or as a string that is split by shell rules.
fn words(field: &Field<'_>) -> Vec<String> {
    let Some(line) = field.node.text() else {
        return field.texts();
    };
    let Ok(words) = flag_values::words(line) else {
        field.invalid("the command has an unclosed quote");
        return Vec::new();
    };
    // Single quotes keep the backslash, for a shell in the container to interpret.
    let continuations = |text: &str| text.matches("\\\n").count();
    if continuations(line) > words.iter().map(|word| continuations(word)).sum() {
        field.warn(
            "as in Docker, a backslash does not join lines, so the line break becomes part of an argument: remove the backslash, and begin the command with `>`",
        );
    }
    let is_comment = |word: &str| word.starts_with('#');
    if line.split_whitespace().any(is_comment) && words.iter().any(|word| is_comment(word)) {
        field.warn(
            "the words from # on are arguments, as in Compose; `docker stack deploy` would drop them as a comment",
        );
    }
    words
}

/// Converts `healthcheck`.
pub fn health(field: &Field<'_>) -> Option<HealthConfig> {
    let fields = field.map(&[
        "disable",
        "interval",
        "retries",
        "start_interval",
        "start_period",
        "test",
        "timeout",
        "x-http",
        "x-tcp",
    ]);
    if fields.boolean("disable") {
        return Some(HealthConfig {
            test: vec!["NONE".to_owned()],
            ..HealthConfig::default()
        });
    }
    // `test` may stay beside an extension key, for Docker.
    let test = port_check(&fields).map(|check| check.to_test());
    let test = test.or_else(|| fields.get("test").map(|test| health_test(&test)));
    let span = |key: &str| {
        let span = fields.get(key).and_then(|field| field.duration());
        span.filter(|span| span.seconds != 0 || span.nanos != 0)
    };
    let retries = fields.get("retries").and_then(|field| field.integer());
    Some(HealthConfig {
        test: test.unwrap_or_default(),
        interval: span("interval"),
        timeout: span("timeout"),
        retries: retries.unwrap_or_default(),
        start_period: span("start_period"),
        start_interval: span("start_interval"),
    })
}

/// Reads `healthcheck.x-http` or `healthcheck.x-tcp`.
fn port_check(fields: &Fields<'_>) -> Option<PortCheck> {
    let (check, field) = match (fields.get("x-http"), fields.get("x-tcp")) {
        (None, None) => return None,
        (Some(http), None) => (PortCheck::http(http.text()?), http),
        (None, Some(tcp)) => (PortCheck::tcp(tcp.text()?), tcp),
        (Some(_), Some(tcp)) => {
            tcp.problem("a service has one health check: remove `x-http` or `x-tcp`");
            return None;
        }
    };
    check.inspect_err(|rule| field.invalid(rule)).ok()
}

/// Reads `healthcheck.test`. Converts the irregular lists that Docker runs into regular ones that
/// behave the same.
fn health_test(field: &Field<'_>) -> Vec<String> {
    if let Some(line) = field.node.text() {
        return vec!["CMD-SHELL".to_owned(), line.to_owned()];
    }
    let mut words = field.texts();
    match (words.first().map(String::as_str), words.len()) {
        (Some("CMD-SHELL"), 3..) => {
            field.warn(format!(
                "only one string follows CMD-SHELL, so the shell runs just {:?}: join the words, or use CMD",
                words[1]
            ));
            words.splice(..1, ["CMD", "/bin/sh", "-c"].map(str::to_owned));
        }
        (Some(kind @ ("CMD" | "CMD-SHELL")), 1) => {
            field.problem(format!("a command must follow {kind}"));
        }
        (None | Some("CMD" | "CMD-SHELL"), _) => field.check(validate::health_test(&words)),
        (Some("NONE"), _) => words.truncate(1),
        (Some(_), _) => {
            field.warn(
                "no health check runs: the list must begin with CMD, CMD-SHELL or NONE, e.g. [CMD, curl, -f, http://localhost]",
            );
            words = vec!["NONE".to_owned()];
        }
    }
    words
}
