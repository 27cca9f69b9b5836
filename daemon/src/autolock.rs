//! Keeps a manager's key file sealed with the cluster's unlock key, or open while there is none.

use std::sync::Arc;

use swarm_identity::{KeyStore, UnlockKey};
use swarm_proto::errors::chain;
use swarm_store::Consensus;

use crate::timing::{START_RETRY, START_RETRY_MAX};

/// Never ends by itself.
pub(crate) async fn follow(consensus: Arc<dyn Consensus>, keys: KeyStore) {
    let mut state = consensus.store().state();
    loop {
        let key_of = |state: &swarm_store::State| UnlockKey::parse(&state.cluster()?.unlock_key);
        if key_of(&state) == keys.unlock_key() {
            state = consensus.store().wait_for(state.index() + 1).await;
            continue;
        }
        // A replica that is catching up passes through keys of the past.
        let Ok(newest) = consensus.read().await else {
            tokio::time::sleep(START_RETRY).await;
            continue;
        };
        state = newest;
        if let Err(error) = keys.seal_with(key_of(&state)) {
            tracing::error!(
                error = chain(&error),
                "this manager still has the unlock key from before"
            );
            tokio::time::sleep(START_RETRY_MAX).await;
        }
    }
}
