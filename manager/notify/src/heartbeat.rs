//! Requests the heartbeat URL while this manager leads a quorum.

use std::time::Duration;

use swarm_proto::v1::HeartbeatUrl;
use tokio::time::{Instant, sleep};

use crate::Context;
use crate::http::Client;
use crate::settings::every;

/// The longest time until a failed heartbeat is repeated.
const RETRY: Duration = Duration::from_secs(10);

pub(crate) async fn follow(context: &Context) {
    let mut leadership = context.consensus.leadership();
    loop {
        if leadership.wait_for(|it| it.is_leader).await.is_err() {
            return;
        }
        let cluster = context.cluster_with(|it| it.heartbeat.is_some()).await;
        let stored = cluster.notifications.as_ref();
        let Some(heartbeat) = stored.and_then(|it| it.heartbeat.as_ref()) else {
            continue;
        };
        let (began, mut pause) = (Instant::now(), every(heartbeat));
        if !(context.leads() && context.has_quorum().await && beat(context, heartbeat).await) {
            pause = pause.min(RETRY);
        }
        tokio::select! {
            () = sleep(pause.saturating_sub(began.elapsed())) => {}
            () = changed(context, heartbeat) => {}
        }
    }
}

/// Requests the URL once, records the result, and returns whether it has succeeded.
async fn beat(context: &Context, heartbeat: &HeartbeatUrl) -> bool {
    let sent = match Client::new(&heartbeat.url, &heartbeat.trusted_pem).await {
        Ok(client) => client.get().await,
        Err(failure) => Err(failure),
    };
    let failure = sent.err().unwrap_or_default();
    if failure != heartbeat.failure {
        let recorded = context.store(|stored| {
            if let Some(stored) = stored
                .heartbeat
                .as_mut()
                .filter(|it| is_same(it, heartbeat))
            {
                stored.failure.clone_from(&failure);
            }
        });
        recorded.await;
    }
    failure.is_empty()
}

/// Waits until an admin replaces or removes `known`.
async fn changed(context: &Context, known: &HeartbeatUrl) {
    let store = context.consensus.store();
    let mut state = store.state();
    while state
        .cluster()
        .and_then(|cluster| cluster.notifications.as_ref()?.heartbeat.as_ref())
        .is_some_and(|stored| is_same(stored, known))
    {
        state = store.wait_for(state.index() + 1).await;
    }
}

fn is_same(a: &HeartbeatUrl, b: &HeartbeatUrl) -> bool {
    (&a.url, a.every, &a.trusted_pem) == (&b.url, b.every, &b.trusted_pem)
}
