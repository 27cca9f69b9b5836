//! Tells the managers that swarmd is about to restart, or the host to shut down.

use swarm_agent::session::SessionState;
use swarm_proto::v1::Departure;

use super::Membership;
use crate::timing::ANNOUNCE_TIMEOUT;

impl Membership {
    /// Announces the departure, unless a shutdown is announced already. The future returns whether
    /// the managers have recorded it.
    pub fn announce(&self, departure: Departure) -> impl Future<Output = bool> + use<> {
        let departure = departure.max(self.published.borrow().departure());
        self.published
            .send_modify(|known| known.set_departure(departure));
        let mut session = self.agent.session();
        let is_recorded = move |state: &SessionState| {
            (state.info.iter().flat_map(|info| &info.node))
                .any(|node| node.departure() == departure)
        };
        async move {
            let settled = session.wait_for(|state| !state.has_leader() || is_recorded(state));
            matches!(tokio::time::timeout(ANNOUNCE_TIMEOUT, settled).await, Ok(Ok(state)) if is_recorded(&state))
        }
    }
}
