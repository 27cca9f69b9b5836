//! `swarm stack logs`: merges the logs of a stack's services by time.
//!
//! The lines that exist are merged exactly. With `--follow`, a second request for each service then
//! continues where the first has ended, and [`order`] sorts the lines that arrive close together.

mod order;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::{self, LocalBoxStream, SelectAll};
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::Service;
use tokio::time::{Instant, sleep_until};

use self::order::{Entry, Printed, Window};
use super::{nothing_in, services_of};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::{self, human};
use crate::service::logs::{self, Options, Printer, Range};

/// How far the followed logs reach back, in case a node's clock is behind the manager's.
const OVERLAP: Duration = Duration::from_secs(10);
/// Interval at which a followed stack is searched for new services.
const SERVICES_POLL: Duration = Duration::from_secs(3);

/// Fetch the logs of all services of a stack, merged by time
#[derive(clap::Args, Debug)]
pub struct Logs {
    #[command(flatten)]
    options: Options,
    /// Stack name
    stack: String,
}

/// The log of one service. An error is its last item.
type Entries = LocalBoxStream<'static, Result<Entry>>;

/// Prints each log line, prefixed with the name of its task.
pub async fn run(flags: Logs, daemon: &Daemon) -> Result {
    let range = flags.options.range()?;
    let services = Vec::from_iter(services_of(daemon, &flags.stack).await?.into_values());
    if services.is_empty() {
        return Err(Failure::Missing(nothing_in(&flags.stack)));
    }
    let mut session = Session {
        daemon,
        stack: &flags.stack,
        printer: Printer::new(daemon.engine(), &flags.options, true),
        printed: Printed::default(),
        is_incomplete: false,
    };
    session.printer.preload(None).await;
    if !range.follow {
        session.print_existing(&services, range).await?;
    } else if range.tail == Some(0) {
        session.follow(&services, range).await?;
    } else {
        let now = daemon.info().await?.now;
        let now = now.as_ref().map_or_else(human::now, since_epoch);
        let since = range.since.as_ref().map(since_epoch).unwrap_or_default();
        let rest = Range {
            tail: None,
            since: Some(timestamp(since.max(now.saturating_sub(OVERLAP)))),
            ..range
        };
        session.print_existing(&services, range).await?;
        session.follow(&services, rest).await?;
    }
    if session.is_incomplete {
        return Err(Failure::Exit(1));
    }
    Ok(())
}

/// Returns the log of a service, which is requested on the first read.
fn entries(daemon: &Daemon, service: &Service, range: Range) -> Entries {
    let (engine, name) = (daemon.engine(), service.name().to_owned());
    let container = service.spec.as_ref().and_then(|spec| spec.container());
    let tty = container.is_some_and(|container| container.tty);
    let call = range
        .request("services", &service.id)
        .flag("timestamps", true);
    let opened = stream::once(async move { logs::open(&engine, call, range.follow, tty).await });
    let chunks = opened.flat_map(|log| {
        stream::unfold(Some(log), async |log| match log? {
            Ok(mut log) => {
                let chunk = log.next_entry().await.transpose()?;
                let rest = chunk.is_ok().then_some(Ok(log));
                Some((chunk, rest))
            }
            // The service has been removed since it was listed.
            Err(failure) if failure.is_missing() => None,
            Err(failure) => Some((Err(failure), None)),
        })
    });
    let entries = chunks.map(move |chunk| match chunk {
        Ok(chunk) => Ok(Entry::new(&name, chunk)),
        Err(failure) => Err(format!("{name}: {}", failure.reason()).into()),
    });
    entries.boxed_local()
}

struct Session<'a> {
    daemon: &'a Daemon,
    stack: &'a str,
    printer: Printer<'a>,
    /// The lines that were printed before the logs were followed.
    printed: Printed,
    /// Whether a service's log has ended with an error.
    is_incomplete: bool,
}

impl Session<'_> {
    /// Reports an error, which does not end the logs of the other services.
    fn accept(&mut self, item: Result<Entry>) -> Option<Entry> {
        if let Err(failure) = &item {
            output::warn(&failure.reason());
            self.is_incomplete = true;
        }
        item.ok()
    }

    async fn print_existing(&mut self, services: &[Service], mut range: Range) -> Result {
        range.follow = false;
        let logs = services.iter().map(|it| entries(self.daemon, it, range));
        // Each log that has not ended, with its next entry.
        let mut open = Vec::new();
        for (first, rest) in join_all(logs.map(Entries::into_future)).await {
            open.extend(first.and_then(|it| self.accept(it)).map(|it| (it, rest)));
        }
        while let Some(earliest) = (0..open.len()).min_by_key(|at| open[*at].0.time()) {
            let (entry, rest) = &mut open[earliest];
            self.printer
                .print_line(&entry.chunk, &entry.service)
                .await?;
            self.printed.add(entry);
            match rest.next().await.and_then(|it| self.accept(it)) {
                Some(next) => *entry = next,
                None => drop(open.remove(earliest)),
            }
        }
        Ok(())
    }

    /// Prints new lines until all logs have ended.
    async fn follow(&mut self, services: &[Service], range: Range) -> Result {
        let (daemon, stack) = (self.daemon, self.stack);
        let mut known = BTreeSet::from_iter(services.iter().map(|it| it.id.clone()));
        let mut logs: SelectAll<_> = services
            .iter()
            .map(|it| entries(daemon, it, range))
            .collect();
        let listings = stream::repeat(()).then(async |()| {
            tokio::time::sleep(SERVICES_POLL).await;
            services_of(daemon, stack).await.unwrap_or_default()
        });
        let mut listings = listings.boxed_local();
        let mut window = Window::default();
        loop {
            let due = window.due();
            tokio::select! {
                item = logs.next() => {
                    let Some(item) = item else { break };
                    if let Some(entry) = self.accept(item).filter(|it| !self.printed.has(it)) {
                        window.push(entry, Instant::now());
                    }
                }
                Some(services) = listings.next() => {
                    let from_start = Range { tail: None, ..range };
                    let new = services.values().filter(|it| known.insert(it.id.clone()));
                    logs.extend(new.map(|it| entries(daemon, it, from_start)));
                }
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
            self.print_due(&mut window, Instant::now()).await?;
        }
        self.print_due(&mut window, Instant::now() + order::HOLD)
            .await
    }

    async fn print_due(&mut self, window: &mut Window, now: Instant) -> Result {
        while let Some(entry) = window.pop(now) {
            self.printer
                .print_line(&entry.chunk, &entry.service)
                .await?;
        }
        Ok(())
    }
}
