//! Writes the account and the certificates' records to the cluster state.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::actions::{create, update};
use swarm_proto::id::random_id;
use swarm_proto::v1::object::Object;
use swarm_proto::v1::{AcmeAccount, Certificate, Cluster, StoreAction, rejection};
use swarm_store::{ProposeError, State};

use crate::leader::LoopContext;

/// Maximum number of attempts to store the account.
const ATTEMPTS: usize = 10;

/// Whether a write failed only because its object had changed.
pub(super) fn is_conflict(error: &ProposeError) -> bool {
    matches!(error, ProposeError::Rejected(it) if it.code() != rejection::Code::StaleTerm)
}

pub(super) struct Records(pub LoopContext);

impl Records {
    pub fn state(&self) -> Arc<State> {
        self.0.consensus.store().state()
    }

    pub fn now(&self) -> Duration {
        self.0.now()
    }

    /// Returns the record of `host`, or an empty one.
    pub fn get(&self, host: &str) -> Arc<Certificate> {
        self.state()
            .certificate_of(host)
            .cloned()
            .unwrap_or_default()
    }

    /// Retries after a conflict, because the key of an external account may work only once.
    pub async fn store_account(
        &self,
        acme_account: Option<AcmeAccount>,
    ) -> Result<(), ProposeError> {
        let mut attempt = 1;
        loop {
            let cluster = self.state().cluster().map(|old| Cluster::clone(old));
            let cluster = Cluster {
                acme_account: acme_account.clone(),
                ..cluster.unwrap_or_default()
            };
            match self.commit(update(cluster)).await {
                Err(error) if is_conflict(&error) && attempt < ATTEMPTS => attempt += 1,
                result => return result,
            }
        }
    }

    /// Creates or changes the record of `host`, without the fields that a manager could not store.
    pub async fn change(
        &self,
        host: &str,
        edit: impl FnOnce(&mut Certificate),
    ) -> Result<(), ProposeError> {
        let state = self.state();
        let old = state.certificate_of(host).cloned();
        let mut record = old.as_deref().cloned().unwrap_or_else(|| Certificate {
            id: random_id(),
            host: host.to_owned(),
            ..Certificate::default()
        });
        edit(&mut record);
        drop(state);
        match old {
            Some(old) if *old == record => Ok(()),
            Some(_) => self.commit(update(Object::Certificate(record))).await,
            None => self.commit(create(Object::Certificate(record))).await,
        }
    }

    async fn commit(&self, action: StoreAction) -> Result<(), ProposeError> {
        let index = self.0.propose(vec![action]).await?;
        self.0.consensus.store().wait_for(index).await;
        Ok(())
    }
}
