//! `swarm notify …`: webhooks for findings, and the heartbeat URL.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read};
use std::path::PathBuf;
use std::time::Duration;

use swarm_proto::time::span;
use swarm_proto::v1::update_notifications_request::Change;
use swarm_proto::v1::{
    GetNotificationsRequest, HeartbeatUrl, TestWebhooksRequest, UpdateNotificationsRequest,
    Webhook, WebhookPayload,
};
use swarm_text::Decoded;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::fit::{self, Step};
use crate::output::human::{parse_duration, show_duration};
use crate::output::list::{self, Columns, Format, Row};
use crate::{output, terminal};

const COLUMNS: Columns = &[
    ("Name", "NAME"),
    ("Payload", "PAYLOAD"),
    ("Time", "TIME"),
    ("URL", "URL"),
    ("Status", "STATUS"),
];
const NARROWING: &[Step] = &[Step::Below("Status")];

/// Bytes that are read of a URL or a CA file. The managers accept fewer.
const INPUT_MAX: u64 = 64 << 10;

/// Send findings to webhooks, and heartbeats to a monitor
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Add(Add),
    Heartbeat(Heartbeat),
    #[command(alias = "list")]
    Ls(Ls),
    #[command(alias = "remove")]
    Rm(Rm),
    Test(Test),
}

/// Add a webhook that is told when a warning or an error begins and ends
#[derive(clap::Args, Debug)]
pub struct Add {
    /// Form of the messages ("json", "slack", "text")
    #[arg(long, default_value = "json", value_parser = payload)]
    payload: WebhookPayload,
    /// How long a finding must last, and then be gone, before that is sent
    #[arg(long, default_value = "1m", value_parser = parse_duration)]
    after: Duration,
    /// Also trust the CA certificates in this PEM file
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Name of the webhook
    name: String,
    /// URL to post to, or "-" to read it from STDIN
    url: String,
}

/// Request a URL regularly while the managers have a quorum, so that a monitor notices a dead cluster
#[derive(clap::Args, Debug)]
pub struct Heartbeat {
    /// Time between two requests
    #[arg(long, default_value = "1m", value_parser = parse_duration)]
    every: Duration,
    /// Also trust the CA certificates in this PEM file
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Stop the requests
    #[arg(long, conflicts_with_all = ["url", "every", "ca"])]
    off: bool,
    /// URL to request, or "-" to read it from STDIN
    #[arg(required_unless_present = "off")]
    url: Option<String>,
}

/// List the webhooks and the heartbeat URL
#[derive(clap::Args, Debug)]
pub struct Ls {
    /// Show the whole URLs, which are secrets
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    format: Format,
}

/// Remove webhooks
#[derive(clap::Args, Debug)]
pub struct Rm {
    /// Names of the webhooks
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

/// Send a test message to webhooks, and fail unless each accepts it
#[derive(clap::Args, Debug)]
pub struct Test {
    /// Names of the webhooks (default all)
    #[arg(value_name = "NAME")]
    names: Vec<String>,
}

fn word(payload: WebhookPayload) -> &'static str {
    match payload {
        WebhookPayload::Json => "json",
        WebhookPayload::Slack => "slack",
        WebhookPayload::Text => "text",
    }
}

fn payload(text: &str) -> std::result::Result<WebhookPayload, &'static str> {
    [
        WebhookPayload::Json,
        WebhookPayload::Slack,
        WebhookPayload::Text,
    ]
    .into_iter()
    .find(|payload| word(*payload) == text)
    .ok_or("the payload must be json, slack or text")
}

/// Runs the subcommand.
pub async fn run(command: Command, daemon: &Daemon) -> Result {
    match command {
        Command::Add(flags) => {
            let webhook = Webhook {
                name: flags.name.clone(),
                url: read_url(flags.url)?,
                payload: flags.payload.into(),
                after: Some(duration(flags.after)?),
                trusted_pem: read_ca(flags.ca)?,
                ..Webhook::default()
            };
            update(Change::AddWebhook(webhook), daemon).await?;
            output::line(&flags.name)
        }
        Command::Heartbeat(flags) => heartbeat(flags, daemon).await,
        Command::Ls(flags) => ls(&flags, daemon).await,
        Command::Rm(flags) => {
            list::each(&flags.names, async |name| {
                update(Change::RemoveWebhook(name.into()), daemon).await
            })
            .await
        }
        Command::Test(Test { names }) => {
            let request = TestWebhooksRequest { names };
            let response = daemon.notifier().test_webhooks(request).await?;
            let mut errors = Vec::new();
            for (name, failure) in response.into_inner().failures {
                if failure.is_empty() {
                    output::line(&format!("{name}: delivered"))?
                } else {
                    errors.push(format!("{name}: not delivered: {failure}"))
                }
            }
            list::finish(&errors)
        }
    }
}

async fn update(change: Change, daemon: &Daemon) -> Result {
    let request = UpdateNotificationsRequest {
        change: Some(change),
    };
    daemon.notifier().update_notifications(request).await?;
    Ok(())
}

async fn heartbeat(flags: Heartbeat, daemon: &Daemon) -> Result {
    let Some(url) = flags.url else {
        update(Change::Heartbeat(HeartbeatUrl::default()), daemon).await?;
        return output::line("Heartbeats are off.");
    };
    let heartbeat = HeartbeatUrl {
        url: read_url(url)?,
        every: Some(duration(flags.every)?),
        trusted_pem: read_ca(flags.ca)?,
        failure: String::new(),
    };
    update(Change::Heartbeat(heartbeat), daemon).await?;
    output::line(&format!(
        "The leader requests the URL every {}. `swarm status` reports failed requests.",
        show_duration(flags.every)
    ))
}

fn duration(given: Duration) -> Result<prost_types::Duration> {
    given
        .try_into()
        .map_err(|_| "the duration is too long: use at most 24h".into())
}

fn read_text(input: impl Read) -> io::Result<String> {
    let mut data = Vec::new();
    input.take(INPUT_MAX).read_to_end(&mut data)?;
    Ok(Decoded::new(&data).text)
}

fn read_url(argument: String) -> Result<String> {
    let url = match argument.as_str() {
        "-" if io::stdin().is_terminal() => terminal::prompt_secret("URL: ")?,
        "-" => read_text(io::stdin()).map_err(|error| format!("cannot read the URL: {error}"))?,
        _ => argument,
    };
    match url.trim() {
        "" => Err("the URL is empty: use the form https://HOST/PATH".into()),
        url => Ok(url.to_owned()),
    }
}

fn read_ca(path: Option<PathBuf>) -> Result<String> {
    let Some(path) = path else {
        return Ok(String::new());
    };
    match File::open(&path).and_then(read_text) {
        Ok(pem) if pem.is_empty() => Err(format!("{} is empty", path.display()).into()),
        Ok(pem) => Ok(pem),
        Err(error) => Err(format!("cannot read {}: {error}", path.display()).into()),
    }
}

async fn ls(flags: &Ls, daemon: &Daemon) -> Result {
    let request = GetNotificationsRequest {};
    let stored = daemon.notifier().get_notifications(request).await?;
    let stored = stored.into_inner();
    let time = |given: Option<prost_types::Duration>| {
        show_duration(span(given.as_ref(), Duration::from_secs(60)))
    };
    let row = |name: &str, payload: &str, time: String, url: &str, failure: &str| {
        let url = if flags.no_trunc {
            url.to_owned()
        } else {
            origin(url)
        };
        let status = if failure.is_empty() { "ok" } else { failure };
        Row::new([
            ("ID", name.to_owned()),
            ("Name", name.to_owned()),
            ("Payload", payload.to_owned()),
            ("Time", time),
            ("URL", url),
            ("Status", status.to_owned()),
        ])
    };
    let mut rows = Vec::new();
    for it in &stored.webhooks {
        let after = format!("after {}", time(it.after));
        rows.push(row(
            &it.name,
            word(it.payload()),
            after,
            &it.url,
            &it.failure,
        ));
    }
    // `--quiet` lists what `rm` takes.
    if let Some(it) = stored.heartbeat.filter(|_| !flags.format.quiet) {
        let every = format!("every {}", time(it.every));
        rows.push(row("(heartbeat)", "", every, &it.url, &it.failure));
    }
    list::show_fitted(
        &flags.format,
        COLUMNS,
        fit::unless(flags.no_trunc, NARROWING),
        &rows,
    )
}

/// Returns the scheme and the host of a URL, without its password and its path.
fn origin(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let authority = rest.split(['/', '\\', '?', '#']).next().unwrap_or_default();
    let host = authority.rsplit('@').next().unwrap_or_default();
    format!("{scheme}://{host}/…")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortened_url_has_no_password_path_or_query() {
        for url in ["https://u:secret@a:1/secret@b", "https://a:1?secret"] {
            assert_eq!(origin(url), "https://a:1/…");
        }
    }
}
