//! The notices of a lost quorum, which a manager keeps to itself until it can write again.
//!
//! Every manager without a quorum sends them, because none can know that another has. They then
//! join the stored notices, and the leader sends their resolution.

use std::time::Duration;

use prost::Message as _;
use swarm_proto::v1::{Cluster, Notice, NoticeStage, Notifications, Webhook};

use crate::problems::Problems;
use crate::settings::after;
use crate::{Context, notices};

pub(crate) struct LocalNotices {
    cluster_id: String,
    /// By the name of their webhook.
    notices: Vec<(String, Notice)>,
    /// The contents of the file; empty if there is none.
    saved: Vec<u8>,
}

impl LocalNotices {
    /// Reads the notices that were due or sent before this manager's restart.
    pub fn load(context: &Context, cluster_id: &str) -> Self {
        let saved = context.disk.read(&context.quorum_file).unwrap_or_default();
        let cluster = Cluster::decode(&saved[..]).ok();
        let stored = cluster.and_then(|it| it.notifications.filter(|_| it.id == cluster_id));
        Self {
            cluster_id: cluster_id.to_owned(),
            notices: by_name(stored.unwrap_or_default().webhooks),
            saved,
        }
    }

    /// Returns the cluster's webhooks with this manager's notices instead of their own, given that
    /// the quorum is `lost`.
    pub fn advance(&self, cluster: &Cluster, lost: Notice, now: Duration) -> Vec<Webhook> {
        let mut webhooks = cluster.notifications.clone().unwrap_or_default().webhooks;
        // The last loss is not resolved yet, so its notice covers this one.
        let is_open = |it: &Notice| {
            it.identity == lost.identity && it.stage() == NoticeStage::Sent && !it.ended
        };
        webhooks.retain(|webhook| !webhook.notices.iter().any(is_open));
        let problems = Problems {
            all: vec![Notice {
                // All managers have the same version, and storing this notice will raise it.
                key: format!("quorum-{}", cluster.version()),
                objects: Vec::new(),
                ..lost
            }],
            ..Problems::default()
        };
        for webhook in &mut webhooks {
            let own = self.notices.iter().filter(|it| it.0 == webhook.name);
            webhook.notices = own.map(|it| it.1.clone()).collect();
            let after = after(webhook);
            notices::advance(&mut webhook.notices, &problems, after, now);
        }
        webhooks
    }

    /// Keeps the notices of these webhooks.
    pub async fn keep(&mut self, context: &Context, webhooks: Vec<Webhook>) {
        self.notices = by_name(webhooks);
        self.save(context).await;
    }

    /// Moves the notices into the cluster's state, now that there is a quorum.
    pub async fn hand_over(&mut self, context: &Context) {
        self.notices
            .retain(|(_, notice)| notice.stage() != NoticeStage::Waiting);
        let add = |stored: &mut Notifications| {
            for (name, notice) in &self.notices {
                if let Some(webhook) = stored.webhooks.iter_mut().find(|it| it.name == *name) {
                    notices::adopt(&mut webhook.notices, notice, context.own.as_str());
                }
            }
        };
        let is_stored = self.notices.is_empty() || context.store(add).await;
        if is_stored {
            self.keep(context, Vec::new()).await;
        }
    }

    /// Updates the file, which has no URL.
    async fn save(&mut self, context: &Context) {
        let mut webhooks = Vec::new();
        for (name, notice) in &self.notices {
            if notice.stage() != NoticeStage::Waiting {
                webhooks.push(Webhook {
                    name: name.clone(),
                    notices: vec![notice.clone()],
                    ..Webhook::default()
                });
            }
        }
        let contents = if webhooks.is_empty() {
            Vec::new()
        } else {
            Cluster {
                id: self.cluster_id.clone(),
                notifications: Some(Notifications {
                    webhooks,
                    heartbeat: None,
                }),
                ..Cluster::default()
            }
            .encode_to_vec()
        };
        if contents == self.saved {
            return;
        }
        let (disk, path) = (&*context.disk, &context.quorum_file);
        let temp_path = path.with_extension("new");
        let written = if contents.is_empty() {
            disk.remove(path)
        } else {
            swarm_disk::replace(disk, path, &temp_path, &[&contents]).await
        };
        if let Err(error) = written {
            tracing::warn!(%error, "cannot update the notices of a lost quorum on disk");
        }
        self.saved = contents;
    }
}

fn by_name(webhooks: Vec<Webhook>) -> Vec<(String, Notice)> {
    let first = |webhook: Webhook| Some((webhook.name, webhook.notices.into_iter().next()?));
    webhooks.into_iter().filter_map(first).collect()
}
