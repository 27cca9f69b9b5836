//! Reads and writes the settings and notices that the crate `swarm-notify` acts on.

use swarm_proto::actions::update;
use swarm_proto::v1::{Cluster, Notifications};
use swarm_store::State;
use tonic::Status;

use super::{Control, cluster, stale_read_after};

impl Control {
    /// Returns the notifications with their URLs; without a quorum, those of this replica.
    pub async fn notifications(&self) -> Notifications {
        let patience = stale_read_after(&*self.consensus);
        let (state, _) = self.state_or_stale(patience).await;
        let stored = state.cluster().and_then(|it| it.notifications.clone());
        stored.unwrap_or_default()
    }

    /// Applies `change` to the current notifications. Writes nothing if they stay the same.
    ///
    /// # Errors
    /// Fails if `change` does, or if the write fails.
    pub async fn change_notifications(
        &self,
        change: impl Fn(&mut Notifications) -> Result<(), Status>,
    ) -> Result<(), Status> {
        let decide = |state: &State| {
            let old = cluster::of(state)?;
            let mut changed = old.notifications.clone().unwrap_or_default();
            change(&mut changed)?;
            let notifications = Some(changed).filter(|it| *it != Notifications::default());
            let action = (notifications != old.notifications).then(|| {
                update(Cluster {
                    notifications,
                    ..Cluster::clone(old)
                })
            });
            Ok((vec![Vec::from_iter(action)], ()))
        };
        self.write_decided(|| async {}, decide).await
    }
}
