//! Runs openraft's ticker only while an election may be needed.
//!
//! The ticker wakes the core five times per heartbeat to check its timers. A leader needs only its
//! heartbeats, and a follower nothing until the leader's lease has expired.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;

use super::Group;
use crate::timing::RaftTiming;
use crate::types::TypeConfig;

/// What a member's timers depend on.
#[derive(Clone, Copy, Debug)]
enum Role {
    /// The leader and only member.
    Alone,
    Leader,
    /// A member that knows a leader, with the time since its last message.
    Follower(Duration),
    Leaderless,
}

/// What a member does until its role changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    Idle,
    /// Sends a heartbeat, and decides again after this time.
    Heartbeat(Duration),
    /// Decides again after this time.
    Wait(Duration),
    /// Runs the ticker, and decides again after this time.
    Tick(Duration),
}

fn pace(role: Role, timing: RaftTiming) -> Pace {
    let lease = timing.election_max;
    match role {
        Role::Alone => Pace::Idle,
        Role::Leader => Pace::Heartbeat(timing.heartbeat),
        Role::Follower(silence) if silence < lease => Pace::Wait(lease - silence),
        Role::Follower(_) | Role::Leaderless => Pace::Tick(lease),
    }
}

impl Group {
    /// Sends the leader's heartbeats, and switches the ticker on and off. Runs until this member
    /// stops.
    pub(crate) async fn keep_pace(self: Arc<Self>) {
        let mut server = self.raft.server_metrics();
        loop {
            let pace = pace(self.role(&server.borrow_watched()), self.timing);
            let is_ticking = matches!(pace, Pace::Tick(_));
            self.raft.runtime_config().tick(is_ticking);
            let until_next = async {
                if let Pace::Heartbeat(_) = pace {
                    // Fails only if openraft has stopped, which also ends this loop.
                    let _ = self.raft.trigger().heartbeat().await;
                }
                match pace {
                    Pace::Idle => std::future::pending().await,
                    Pace::Heartbeat(time) | Pace::Wait(time) | Pace::Tick(time) => {
                        tokio::time::sleep(time).await;
                    }
                }
            };
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = server.changed() => if changed.is_err() { return },
                () = until_next => {}
            }
        }
    }

    fn role(&self, server: &RaftServerMetrics<TypeConfig>) -> Role {
        if server.state.is_leader() {
            return match server.membership_config.nodes().count() {
                1 => Role::Alone,
                _ => Role::Leader,
            };
        }
        match server.current_leader {
            Some(id) if id != self.raft_id => {
                Role::Follower(self.last_leader_contact.lock().elapsed())
            }
            _ => Role::Leaderless,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_ticks_only_from_the_end_of_the_lease() {
        let timing = RaftTiming::default();
        let after = |millis| pace(Role::Follower(Duration::from_millis(millis)), timing);
        assert_eq!(after(50), Pace::Wait(Duration::from_millis(150)));
        assert!(matches!(after(200), Pace::Tick(_)));
        assert!(matches!(pace(Role::Leaderless, timing), Pace::Tick(_)));
    }

    #[test]
    fn a_leader_wakes_only_for_heartbeats() {
        let timing = RaftTiming::default();
        assert_eq!(
            pace(Role::Leader, timing),
            Pace::Heartbeat(timing.heartbeat)
        );
        assert_eq!(pace(Role::Alone, timing), Pace::Idle);
    }
}
