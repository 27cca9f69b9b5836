//! Decides when to send heartbeats and when to start an election.
//!
//! It replaces openraft's timers, whose timeouts are fixed at start.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use tokio::time::Instant;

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
    Follower {
        silence: Duration,
        lease: Duration,
    },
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
    /// Opens the connections that an election needs, and decides again after this time.
    Connect(Duration),
    Campaign,
}

/// `timeout` is the random election timeout, and `pending` the time that is left for the previous
/// election to finish.
fn pace(role: Role, timing: RaftTiming, timeout: Duration, pending: Duration) -> Pace {
    match role {
        Role::Alone => Pace::Idle,
        Role::Leader => Pace::Heartbeat(timing.heartbeat),
        // The next message may shorten the lease, so no wait exceeds the shortest one.
        Role::Follower { silence, .. } if silence < timing.election_max => {
            Pace::Wait(timing.election_max - silence)
        }
        Role::Follower { silence, lease } if silence < lease => {
            Pace::Connect((lease - silence).min(timing.election_max))
        }
        Role::Follower { silence, lease } if silence < lease + timeout => {
            Pace::Wait(lease + timeout - silence)
        }
        _ if pending.is_zero() => Pace::Campaign,
        _ => Pace::Wait(pending.min(timing.election_max)),
    }
}

impl Group {
    /// Sends the leader's heartbeats, and starts elections. Runs until this member stops.
    pub(crate) async fn keep_pace(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        let mut held = self.elections_held.subscribe();
        let draw = || rand::random_range(self.timing.election_min..self.timing.election_max);
        let (mut vote, mut election_began, mut timeout) = (None, Instant::now(), draw());
        loop {
            let server = metrics.borrow_watched().clone();
            if vote.replace(server.vote) != Some(server.vote) {
                (election_began, timeout) = (Instant::now(), draw());
                self.pool.paths().forget_stalls();
            }
            // The pre-vote and the vote each take a round trip.
            let election = timeout + self.election_round_trip() * 2;
            let pace = if self.starts_as_only_voter(&server) {
                Pace::Campaign
            } else {
                let pending = election.saturating_sub(election_began.elapsed());
                pace(self.role(&server), self.timing, timeout, pending)
            };
            let is_held = *held.borrow_and_update();
            let until_next = async {
                match pace {
                    Pace::Campaign if !is_held => {
                        self.campaign().await;
                        (election_began, timeout) = (Instant::now(), draw());
                    }
                    Pace::Idle | Pace::Campaign => std::future::pending::<()>().await,
                    Pace::Heartbeat(time) => {
                        // Fails only if openraft has stopped, which also ends this loop.
                        let _ = self.raft.trigger().heartbeat().await;
                        tokio::time::sleep(time).await;
                    }
                    Pace::Connect(time) => {
                        self.connect_to_followers(&server);
                        tokio::time::sleep(time).await;
                    }
                    Pace::Wait(time) => tokio::time::sleep(time).await,
                }
            };
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                changed = metrics.changed() => if changed.is_err() { return },
                _ = held.changed() => {}
                () = until_next => {}
            }
        }
    }

    fn starts_as_only_voter(&self, server: &RaftServerMetrics<TypeConfig>) -> bool {
        server.state.is_follower()
            && server.membership_config.voter_ids().eq([self.raft_id])
            && self.last_campaign.lock().is_none()
    }

    fn connect_to_followers(&self, server: &RaftServerMetrics<TypeConfig>) {
        for (&id, peer) in server.membership_config.nodes() {
            if id != self.raft_id && Some(id) != server.current_leader {
                self.pool.connect(&peer.addr);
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
        let lease = self.pool.paths().granted_lease();
        let silence = self.last_leader_contact.lock().elapsed();
        match server.current_leader {
            Some(id) if id != self.raft_id => Role::Follower { silence, lease },
            _ => Role::Leaderless,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn decide(role: Role, pending: u32) -> Pace {
        pace(role, RaftTiming::default(), MS * 120, MS * pending)
    }

    #[test]
    fn a_follower_campaigns_after_the_lease_and_the_timeout() {
        let after = |silence: u32, lease: u32| {
            let (silence, lease) = (MS * silence, MS * lease);
            decide(Role::Follower { silence, lease }, 0)
        };
        assert_eq!(after(50, 200), Pace::Wait(MS * 150));
        assert_eq!(after(200, 200), Pace::Wait(MS * 120));
        assert_eq!(after(320, 200), Pace::Campaign);
        assert_eq!(after(320, 1200), Pace::Connect(MS * 200));
        assert_eq!(after(1320, 1200), Pace::Campaign);
    }

    #[test]
    fn an_election_gets_time_to_finish() {
        assert_eq!(decide(Role::Leaderless, 70), Pace::Wait(MS * 70));
        assert_eq!(decide(Role::Leaderless, 0), Pace::Campaign);
    }

    #[test]
    fn a_leader_wakes_only_for_heartbeats() {
        assert_eq!(decide(Role::Leader, 0), Pace::Heartbeat(MS * 80));
        assert_eq!(decide(Role::Alone, 0), Pace::Idle);
    }
}
