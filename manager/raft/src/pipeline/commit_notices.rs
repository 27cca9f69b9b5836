//! Omits the requests that only announce a commit while writes follow each other closely.
//!
//! The next entries carry the commit index too. With one busy writer, half of all requests would be
//! such notices. They are not delayed otherwise, because a follower's clients and agents wait for them.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{BoxStream, Fuse};
use tokio::time::{Instant, timeout};

use super::Append;

/// How long a notice waits for entries.
const WAIT: Duration = Duration::from_millis(2);
/// Number of notices in a row that entries must have followed within [`WAIT`], before one waits.
const STREAK: u32 = 16;

struct Thinning {
    requests: Fuse<BoxStream<'static, Append>>,
    streak: u32,
    /// When the last request was returned, if it was a notice.
    notified: Option<Instant>,
}

pub(super) fn thinned(requests: BoxStream<'static, Append>) -> BoxStream<'static, Append> {
    let thinning = Thinning {
        requests: requests.fuse(),
        streak: 0,
        notified: None,
    };
    let next = |mut thinning: Thinning| async move { Some((thinning.next().await?, thinning)) };
    Box::pin(futures::stream::unfold(thinning, next))
}

impl Thinning {
    async fn next(&mut self) -> Option<Append> {
        let mut request = self.requests.next().await?;
        if let Some(at) = self.notified.take() {
            let is_close = at.elapsed() < WAIT && !request.entries.is_empty();
            self.streak = if is_close { self.streak + 1 } else { 0 };
        }
        if request.entries.is_empty() && self.streak >= STREAK {
            match timeout(WAIT, self.requests.next()).await {
                Ok(Some(next)) => request = next,
                Ok(None) | Err(_) => self.streak = 0,
            }
        }
        self.notified = (request.entries.is_empty() && self.streak < STREAK).then(Instant::now);
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;

    use super::*;
    use crate::types::{Entry, TypeConfig, Vote};

    /// Sends 100 writes, each `gap` after the notice of the one before. Returns the number of notices.
    async fn notices(gap: Duration) -> usize {
        let id = |index| openraft::testing::log_id::<TypeConfig>(1, 0, index);
        let request = move |after, entries| Append {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(id(after)),
            entries,
            leader_commit: Some(id(after)),
        };
        let writes = futures::stream::iter(1..=100).then(move |index| async move {
            tokio::time::sleep(gap).await;
            let write = request(index - 1, vec![Entry::new_blank(id(index))]);
            futures::stream::iter([write, request(index, Vec::new())])
        });
        let sent = thinned(Box::pin(writes.flatten().chain(futures::stream::pending())));
        let end = tokio::time::sleep(gap * 100 + WAIT * 2);
        let sent: Vec<Append> = sent.take_until(end).collect().await;
        assert_eq!(sent.iter().flat_map(|it| &it.entries).count(), 100);
        assert_eq!(sent.last().unwrap().leader_commit, Some(id(100)));
        sent.len() - 100
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_busy_writer_loses_notices_and_never_the_last() {
        assert_eq!(notices(WAIT / 2).await, STREAK as usize + 1);
        assert_eq!(notices(WAIT * 2).await, 100);
    }
}
