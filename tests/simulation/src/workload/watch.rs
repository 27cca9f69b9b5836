//! A simulated client that checks the events of a watch against the log.

use std::time::Duration;

use swarm_proto::v1::WatchRequest;
use tonic::Code;

use super::{Client, DONE, Outcome, count};
use crate::check;

impl Client {
    /// Watches all objects on random managers, resuming each watch where the previous one ended.
    pub async fn watch(mut self) {
        DONE.with(|done| done.borrow_mut().remove(&self.name));
        let mut from = 0;
        loop {
            let request = WatchRequest {
                resume_from: from,
                ..Default::default()
            };
            let Outcome::Done(mut stream) = (match self
                .call(|mut client| async move { client.watch(request).await })
                .await
            {
                Outcome::Refused(status) if status.code() == Code::OutOfRange => {
                    // The index is compacted or not reached yet, so restart from a snapshot.
                    from = 0;
                    continue;
                }
                outcome => outcome,
            }) else {
                tokio::time::sleep(Duration::from_millis(200)).await;
                continue;
            };
            if from > 0 {
                count(|counts| counts.resumed += 1);
            }
            let mut complete = from > 0;
            let mut part = Vec::new();
            let ends = self.rng.between(1, 60);
            for _ in 0..ends {
                let message = tokio::time::timeout(Duration::from_secs(20), stream.message());
                let Ok(Ok(Some(message))) = message.await else {
                    break;
                };
                count(|counts| counts.watched += 1);
                if message.snapshot_done {
                    complete = true;
                    from = message.index;
                    continue;
                }
                if !complete {
                    continue;
                }
                let events = message
                    .events
                    .into_iter()
                    .filter_map(|event| Some((event.action() as i32, event.object?)));
                part.extend(events);
                if message.index == from {
                    continue;
                }
                // A new manager may serve an entry before the checker follows it.
                while check::last_entry() < message.index {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                // A partial message carries the index below its entry's, so more events follow.
                if let Some(whole) = check::watched(from, message.index, &part) {
                    from = message.index;
                    part.clear();
                    if let Err(reason) = whole {
                        check::report_violation(format!("{}: {reason}", self.name));
                    }
                }
            }
            if self.rng.once_in(20) {
                from = 0;
            }
        }
    }
}
