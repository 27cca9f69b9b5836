//! Keeps a manager's key file encrypted with the cluster's unlock key, or in plain text while
//! autolock is off.

use std::sync::Arc;

use swarm_identity::{KeyStore, UnlockKey};
use swarm_proto::errors::chain;
use swarm_store::Consensus;

use crate::timing::{START_RETRY, START_RETRY_MAX};

/// Re-encrypts the key file whenever the unlock key changes. Runs until it is dropped.
pub(crate) async fn follow(consensus: Arc<dyn Consensus>, keys: KeyStore) {
    let mut state = consensus.store().state();
    loop {
        let key_of = |state: &swarm_store::State| UnlockKey::parse(&state.cluster()?.unlock_key);
        if key_of(&state) == keys.unlock_key() {
            state = consensus.store().wait_for(state.index() + 1).await;
            continue;
        }
        // A replica that is catching up sees outdated keys, so confirm with a linearizable read.
        let Ok(newest) = consensus.read().await else {
            tokio::time::sleep(START_RETRY).await;
            continue;
        };
        state = newest;
        if let Err(error) = keys.seal_with(key_of(&state)) {
            tracing::error!(
                error = chain(&error),
                "cannot re-encrypt the key file; this manager still needs the previous unlock key"
            );
            tokio::time::sleep(START_RETRY_MAX).await;
        }
    }
}
