//! Parses a line of the access log, and decides whether a request selects it. Pure.

use std::borrow::Cow;

use prost_types::Timestamp;
use swarm_proto::routes::wildcard_of;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{RouteLogLine, RouteLogsRequest};

/// A line as `swarm_https` writes it.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct Line<'a> {
    time: &'a str,
    client: &'a str,
    scheme: &'a str,
    protocol: &'a str,
    method: &'a str,
    #[serde(borrow)]
    host: Cow<'a, str>,
    #[serde(borrow)]
    path: Cow<'a, str>,
    status: u32,
    bytes: u64,
    micros: u64,
    service: Option<&'a str>,
    backend: Option<&'a str>,
    retries: u32,
    error: String,
}

/// Returns the line, if it is valid and `request` selects it.
pub fn select(text: &[u8], request: &RouteLogsRequest) -> Option<RouteLogLine> {
    let line: Line<'_> = serde_json::from_slice(text).ok()?;
    let at: jiff::Timestamp = line.time.parse().ok()?;
    let time = Timestamp {
        seconds: at.as_second(),
        nanos: at.subsec_nanosecond(),
    };
    let service = line.service.unwrap_or_default();
    let created = match &request.scope {
        Some(scope) => Some(scope.created.get(service)?),
        None => None,
    };
    let mut starts = request.since.iter().chain(created);
    let (host, statuses) = (&request.host, &request.statuses);
    let has_host =
        host.is_empty() || *host == line.host || wildcard_of(&line.host).as_ref() == Some(host);
    let has_status = statuses.is_empty()
        || statuses.contains(&line.status)
        || statuses.contains(&(line.status / 100));
    let is_recent = starts.all(|start| since_epoch(start) <= since_epoch(&time));
    (has_host && has_status && is_recent).then(|| RouteLogLine {
        time: Some(time),
        node: String::new(),
        client: line.client.to_owned(),
        scheme: line.scheme.to_owned(),
        protocol: line.protocol.to_owned(),
        method: line.method.to_owned(),
        host: line.host.into_owned(),
        path: line.path.into_owned(),
        status: line.status,
        bytes: line.bytes,
        micros: line.micros,
        service: service.to_owned(),
        backend: line.backend.unwrap_or_default().to_owned(),
        retries: line.retries,
        error: line.error,
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::VisibleServices;

    use super::*;

    const LINE: &[u8] = br#"{"time":"1970-01-01T00:01:40.000Z","host":"a.example.com","path":"/\"","status":502,"service":"web","backend":null}"#;

    fn is_selected(edit: impl FnOnce(&mut RouteLogsRequest)) -> bool {
        let mut request = RouteLogsRequest::default();
        edit(&mut request);
        select(LINE, &request).is_some()
    }

    #[test]
    fn lines_are_selected_by_host_and_status() {
        for (host, expected) in [
            ("a.example.com", true),
            ("*.example.com", true),
            ("b", false),
        ] {
            assert_eq!(is_selected(|it| it.host = host.to_owned()), expected);
        }
        for (status, expected) in [(5, true), (502, true), (500, false), (4, false)] {
            assert_eq!(is_selected(|it| it.statuses.push(status)), expected);
        }
    }

    #[test]
    fn a_limited_user_gets_only_the_lines_of_their_own_services() {
        for (name, seconds, expected) in [("web", 99, true), ("web", 101, false), ("db", 0, false)]
        {
            let created = [(name.to_owned(), Timestamp { seconds, nanos: 0 })].into();
            let scope = Some(VisibleServices { created });
            assert_eq!(is_selected(|it| it.scope = scope), expected);
        }
    }
}
