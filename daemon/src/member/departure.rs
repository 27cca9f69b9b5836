//! Tells the managers that swarmd is about to restart, or the host to shut down.

use swarm_agent::session::SessionState;
use swarm_proto::v1::Departure;

use super::Membership;
use crate::timing::{ANNOUNCE_TIMEOUT, SHUTDOWN_ANNOUNCE_TIMEOUT};

impl Membership {
    /// Announces the departure, unless a shutdown is announced already. The future returns whether
    /// the managers have recorded it.
    pub fn announce(&self, departure: Departure) -> impl Future<Output = bool> + use<> {
        let announced = self.published.borrow().departure();
        let (is_new, departure) = (departure > announced, departure.max(announced));
        self.published
            .send_modify(|known| known.set_departure(departure));
        let mut session = self.agent.session();
        let is_recorded = move |state: &SessionState| {
            state
                .info
                .iter()
                .flat_map(|info| &info.node)
                .any(|node| node.departure() == departure)
        };
        // The containers of a restarting swarmd keep running, so it does not wait for a leader.
        let (awaits_leader, limit) = if departure == Departure::Shutdown && is_new {
            (true, SHUTDOWN_ANNOUNCE_TIMEOUT)
        } else {
            (false, ANNOUNCE_TIMEOUT)
        };
        let limit = limit + session.borrow().timing.allowance / 2;
        async move {
            let settled = session
                .wait_for(|state| is_recorded(state) || !(awaits_leader || state.has_leader()));
            matches!(tokio::time::timeout(limit, settled).await, Ok(Ok(state)) if is_recorded(&state))
        }
    }
}
