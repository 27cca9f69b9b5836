//! Builds readable error messages for libcontainer failures.
//!
//! libcontainer's errors lose their causes when they are passed between its processes, but the log
//! event at the point of failure includes the cause. The events are collected in a memfd that all
//! these processes share, and the user's error message is built from them.

use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{Read as _, Seek as _, Write as _};
use std::sync::Arc;

use nix::errno::Errno;
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use tracing::field::{Field, Visit};
use tracing::span;

use super::error::{ShimError, syscall_cannot};

/// The tracing target of events that are already user-facing messages.
const OURS: &str = "user_message";

/// One log event.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Report {
    ours: bool,
    message: String,
    /// Values of the event's other fields, with their names.
    fields: Vec<(String, String)>,
}

/// The error events logged by this process and its descendants.
pub(crate) struct Reports(Arc<File>);

impl Reports {
    /// Starts collecting error events. Call at most once per process.
    pub fn collect() -> Result<Self, ShimError> {
        let file = memfd_create("reports", MFdFlags::MFD_CLOEXEC);
        let file = file.map_err(syscall_cannot("create memfd"))?;
        let file = Arc::new(File::from(file));
        let collector = Collector(file.clone());
        tracing::subscriber::set_global_default(collector)?;
        Ok(Self(file))
    }

    /// Returns a user-facing message for `error`, using the collected events.
    pub fn explain(&self, error: &str) -> String {
        let mut file = &*self.0;
        let mut text = String::new();
        let read = file.rewind().and_then(|()| file.read_to_string(&mut text));
        match read {
            Ok(_) => explain(&text, error),
            Err(_) => error.to_owned(),
        }
    }
}

/// Passes a user-facing error message to the parent process.
pub(crate) fn report(summary: &str) {
    tracing::error!(target: OURS, "{summary}");
}

struct Collector(Arc<File>);

impl tracing::Subscriber for Collector {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        *metadata.level() == tracing::Level::ERROR
    }

    fn max_level_hint(&self) -> Option<tracing::level_filters::LevelFilter> {
        Some(tracing::level_filters::LevelFilter::ERROR)
    }

    fn event(&self, event: &tracing::Event<'_>) {
        let mut report = Report {
            ours: event.metadata().target() == OURS,
            ..Report::default()
        };
        event.record(&mut report);
        let mut line = serde_json::to_vec(&report).unwrap_or_default();
        line.push(b'\n');
        // Ignore a write error, which only makes the final error message less detailed.
        let _ = (&*self.0).write_all(&line);
    }

    // Spans are ignored.
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

impl Visit for Report {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let mut text = String::new();
        let _ = write!(text, "{value:?}");
        match field.name() {
            "message" => self.message = text,
            name => self.fields.push((name.to_owned(), text)),
        }
    }
}

/// Builds the user-facing message: the one passed to [`report`] if there is one, or else the first
/// logged failure with its cause.
fn explain(log: &str, error: &str) -> String {
    let reports = log.lines().map(serde_json::from_str::<Report>);
    let reports: Vec<Report> = reports.filter_map(Result::ok).collect();
    if let Some(summary) = reports.iter().find(|report| report.ours) {
        return summary.message.clone();
    }
    let Some(first) = reports.first() else {
        return error.to_owned();
    };
    let mut texts = reports.iter().flat_map(|report| {
        let fields = report.fields.iter().map(|(_, text)| text);
        fields.chain([&report.message])
    });
    let cause = texts.find_map(|text| errno(text));
    let (what, rest) = match mounted(&first.message) {
        Some((what, rest)) => (what, rest),
        None => (first.message.clone(), ""),
    };
    let mut summary = what;
    for (name, text) in &first.fields {
        // Skip the error field, which is `Debug` output and not meant for users.
        if !matches!(name.as_str(), "err" | "error" | "e" | "ret") {
            let _ = write!(summary, ", {name} {text}");
        }
    }
    match cause {
        Some(cause) if !summary.contains(cause.desc()) => {
            let _ = write!(summary, ": {}", cause.desc());
        }
        Some(_) => {}
        None if !rest.is_empty() => {
            let _ = write!(summary, ": {rest}");
        }
        None => {
            let _ = write!(summary, ": {error}");
        }
    }
    let bind = first.message.contains(r#"typ: Some("bind")"#);
    if bind && matches!(cause, Some(Errno::ENOTDIR | Errno::EINVAL)) {
        summary.push_str(" (only a file can be mounted on a file, and a directory on a directory)");
    }
    summary
}

/// Rewrites libcontainer's `failed to mount Mount { … }: reason` as "cannot mount SOURCE at
/// TARGET". Also returns the reason.
fn mounted(message: &str) -> Option<(String, &str)> {
    let text = message.strip_prefix("failed to mount Mount {")?;
    let (text, reason) = text.rsplit_once("}: ").unwrap_or((text, ""));
    let value = |name: &str| {
        let (_, after) = text.split_once(name)?;
        // Parse the quoted path as JSON, which matches Rust's `Debug` quoting except for rare
        // characters.
        let mut values = serde_json::Deserializer::from_str(after).into_iter::<String>();
        values.next()?.ok()
    };
    let (source, target) = (value("source: Some(")?, value("destination: ")?);
    Some((format!("cannot mount {source} at {target}"), reason))
}

/// Finds the first errno in `text`, written as "EACCES", "(os error 13)" or "Os { code: 13".
fn errno(text: &str) -> Option<Errno> {
    let number = ["os error ", "Os { code: "].iter().find_map(|before| {
        let (_, after) = text.split_once(before)?;
        let end = after.find(|letter: char| !letter.is_ascii_digit())?;
        after[..end].parse().ok()
    });
    if let Some(number) = number {
        return Some(Errno::from_raw(number));
    }
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric());
    let mut names = words.filter(|word| word.len() > 2 && word.starts_with('E'));
    names.find_map(|name| {
        (1..134)
            .map(Errno::from_raw)
            .find(|one| format!("{one:?}") == name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(reports: &[(&str, &[(&str, &str)])]) -> String {
        let report = |(message, fields): &(&str, &[(&str, &str)])| {
            let own = |(name, text): &(&str, &str)| ((*name).to_owned(), (*text).to_owned());
            let report = Report {
                ours: false,
                message: (*message).to_owned(),
                fields: fields.iter().map(own).collect(),
            };
            serde_json::to_string(&report).unwrap() + "\n"
        };
        reports.iter().map(report).collect()
    }

    #[test]
    fn a_failure_is_reported_with_path_and_cause() {
        let mount = r#"failed to mount Mount { destination: "/data \"x\"", typ: Some("bind"), source: Some("/srv"), options: Some(["rbind"]), uid_mappings: None }: syscall"#;
        let rootfs = "failed to prepare rootfs";
        for (reports, summary) in [
            (
                &[
                    (mount, &[][..]),
                    (rootfs, &[("err", "Mount(Syscall(Nix(EACCES)))")]),
                ][..],
                r#"cannot mount /srv at /data "x": Permission denied"#,
            ),
            (
                &[(
                    "failed to set rlimit",
                    &[("err", "Os { code: 1, kind: X }"), ("rlimit", "NOFILE")],
                )],
                "failed to set rlimit, rlimit NOFILE: Operation not permitted",
            ),
            (
                &[(
                    "cgroup error: write /x/pids.max: No space left on device (os error 28)",
                    &[],
                )],
                "cgroup error: write /x/pids.max: No space left on device (os error 28)",
            ),
            (
                &[("it is Everything else", &[])],
                "it is Everything else: outer",
            ),
            (&[], "outer"),
        ] {
            assert_eq!(explain(&log(reports), "outer"), summary);
        }
    }

    #[test]
    fn a_user_facing_message_replaces_all_other_reports() {
        let ours = Report {
            ours: true,
            message: "working directory /x: Not a directory".into(),
            fields: Vec::new(),
        };
        let text = log(&[("noise", &[])]) + &serde_json::to_string(&ours).unwrap();
        assert_eq!(explain(&text, "outer"), ours.message);
    }
}
