use std::cell::Cell;
use std::future::{pending, ready};

use swarm_identity::AddrError;

use super::*;

struct Unconnected;

impl Connector for Unconnected {
    fn channel(&self, _: &str) -> Result<Channel, AddrError> {
        Ok(Channel::from_static("http://127.0.0.1:1").connect_lazy())
    }
}

fn link() -> (watch::Sender<SessionState>, ManagerLink) {
    let (sender, state) = watch::channel(SessionState {
        manager: Some("first".to_owned()),
        info: Some(Default::default()),
        ..SessionState::default()
    });
    (sender, ManagerLink::new(Arc::new(Unconnected), state))
}

#[tokio::test]
async fn a_request_follows_the_session_to_another_manager() {
    let ((state, link), calls) = (link(), Cell::new(0));
    let response = link.request(|_| async {
        if calls.replace(calls.get() + 1) == 0 {
            state.send_modify(|state| state.manager = Some("second".to_owned()));
            pending::<()>().await;
        }
        Ok(Response::new(calls.get()))
    });
    assert_eq!(response.await.unwrap(), 2);
}

#[tokio::test]
async fn a_denied_watch_is_opened_again_in_the_same_session() {
    let ((_state, link), (calls, mut count)) = (link(), watch::channel(0));
    let open = |_| {
        calls.send_modify(|calls| *calls += 1);
        ready(Err(Status::permission_denied("the node is not known yet")))
    };
    tokio::select! {
        never = link.follow("tests", open, |_, ()| ready(Ok(()))) => never,
        retried = timeout(std::time::Duration::from_secs(10), count.wait_for(|calls| *calls > 2)) => assert!(retried.is_ok()),
    }
}

#[tokio::test]
async fn a_request_fails_once_the_agent_has_stopped() {
    let (state, link) = link();
    state.send_replace(SessionState::default());
    drop(state);
    let response = link.request(|_| ready(Ok(Response::new(())))).await;
    assert_eq!(response.unwrap_err().code(), tonic::Code::Unavailable);
}
