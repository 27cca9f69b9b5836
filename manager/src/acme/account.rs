//! The cluster's account at the CA.

use std::sync::Arc;

use instant_acme::{Account, AccountBuilder, Error, ExternalAccountKey, NewAccount};
use swarm_proto::v1::{AcmeAccount, AcmeConfig};
use swarm_store::ProposeError;
use tokio::sync::Mutex;

use super::client::{Replies, Web, other};
use super::fault::{Step, Stop};
use super::records::Records;
use crate::certificates::mac_key;

pub(super) struct Accounts {
    pub records: Records,
    pub web: Arc<dyn Web>,
    /// Lets only one order change the account.
    changing: Mutex<()>,
}

impl Accounts {
    pub fn new(records: Records, web: Arc<dyn Web>) -> Self {
        let changing = Mutex::new(());
        Self {
            records,
            web,
            changing,
        }
    }

    /// Returns the stored account, if it is at the CA of `config` and has its binding.
    pub fn stored(&self, config: &AcmeConfig) -> Option<AcmeAccount> {
        let known = self.records.state().cluster()?.acme_account.clone()?;
        let is_bound = config
            .external_account
            .iter()
            .all(|it| it.kid == known.external_kid);
        (known.directory == config.url() && is_bound).then_some(known)
    }

    async fn builder(
        &self,
        config: &AcmeConfig,
        replies: &Replies,
    ) -> Result<AccountBuilder, Error> {
        let client = self.web.acme(&config.trusted_pem).await?;
        Ok(Account::builder_with_http(replies.of(client)))
    }

    /// Reads the CA's directory, for requests as `known`.
    pub async fn open(
        &self,
        known: &AcmeAccount,
        config: &AcmeConfig,
        replies: &Replies,
    ) -> Result<Account, Error> {
        // The parser's message may quote the account's key.
        let credentials = serde_json::from_slice(&known.credentials)
            .map_err(|_| Error::Str("the stored ACME account is damaged"))?;
        let builder = self.builder(config, replies).await?;
        builder.from_credentials(credentials).await
    }

    /// Returns the cluster's account, and registers one if there is none for these settings.
    pub async fn get(&self, config: &AcmeConfig, replies: &Replies) -> Result<Account, Stop> {
        let failed = |error| replies.fault(Step::Account, error);
        let guard = self.changing.lock().await;
        let contact = format!("mailto:{}", config.email);
        let contact = &[contact.as_str()][..usize::from(!config.email.is_empty())];
        match self.stored(config) {
            Some(known) if known.email == config.email => {
                drop(guard);
                return self.open(&known, config, replies).await.map_err(failed);
            }
            // The account is kept if possible: only it can finish its orders, and the key of an
            // external account may work only once.
            Some(known) => {
                let account = self.open(&known, config, replies).await.map_err(failed)?;
                match account.update_contacts(contact).await {
                    Ok(()) => {
                        let email = config.email.clone();
                        let changed = AcmeAccount { email, ..known };
                        self.records.store_account(Some(changed)).await?;
                        return Ok(account);
                    }
                    Err(error) if replies.last().is_temporary() => return Err(failed(error)),
                    Err(_) => {}
                }
            }
            None => {}
        }
        let registered = self.register(config, contact, replies).await;
        let (account, stored) = registered.map_err(failed)?;
        self.records.store_account(Some(stored)).await?;
        Ok(account)
    }

    async fn register(
        &self,
        config: &AcmeConfig,
        contact: &[&str],
        replies: &Replies,
    ) -> Result<(Account, AcmeAccount), Error> {
        let new = NewAccount {
            contact,
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let external = config.external_account.as_ref();
        let binding = external
            .and_then(|it| Some(ExternalAccountKey::new(it.kid.clone(), &mac_key(&it.key)?)));
        let (builder, url) = (self.builder(config, replies).await?, config.url());
        let (account, credentials) = builder
            .create(&new, url.to_owned(), binding.as_ref())
            .await?;
        let stored = AcmeAccount {
            directory: url.to_owned(),
            email: config.email.clone(),
            credentials: serde_json::to_vec(&credentials).map_err(other)?.into(),
            thumbprint: account.key_thumbprint().to_owned(),
            external_kid: external.map(|it| it.kid.clone()).unwrap_or_default(),
        };
        Ok((account, stored))
    }

    /// Forgets the account with this thumbprint, unless another order has already replaced it.
    pub async fn forget(&self, config: &AcmeConfig, thumbprint: &str) -> Result<(), ProposeError> {
        let _guard = self.changing.lock().await;
        if self
            .stored(config)
            .is_some_and(|it| it.thumbprint == thumbprint)
        {
            tracing::warn!("the CA no longer accepts the ACME account; registering a new one");
            self.records.store_account(None).await?;
        }
        Ok(())
    }
}
