//! Client operations on secrets. Updating a secret replaces the containers that use it.

use swarm_proto::v1::{
    CreateFileRequest, FileSpec, GetFileRequest, RemoveFileRequest, UpdateFileRequest,
};
use tonic::Code;

use super::{Client, Outcome, Owned, count, mark_in, marked};
use crate::check;

/// Limit of secrets per client.
const SECRETS_MAX: usize = 3;

fn secret(name: &str, mark: u64) -> Option<FileSpec> {
    Some(FileSpec {
        annotations: marked(name, mark),
        data: format!("{name} {mark}").into(),
        ..FileSpec::default()
    })
}

impl Client {
    pub(super) async fn create_secret(&mut self) {
        let there = self.secrets.values().filter(|owned| !owned.removed);
        if there.count() >= SECRETS_MAX {
            return;
        }
        self.made += 1;
        let name = format!("{}-k{}", self.name, self.made);
        let mark = self.mark();
        self.secrets.insert(name.clone(), Owned::tried(mark));
        let spec = secret(&name, mark);
        let outcome = self
            .write(
                |mut client| async move { client.create_secret(CreateFileRequest { spec }).await },
            )
            .await;
        if let Outcome::Refused(_) = outcome {
            self.secrets.remove(&name);
        } else if let (Outcome::Done(_), Some(owned)) = (outcome, self.secrets.get_mut(&name)) {
            owned.acknowledged(mark);
        }
    }

    pub(super) async fn update_secret(&mut self) {
        let Some(name) = self.pick_live(|client| &client.secrets) else {
            return;
        };
        let request = GetFileRequest {
            r#ref: name.clone(),
        };
        let Outcome::Done(now) = self
            .call(|mut client| async move { client.get_secret(request).await })
            .await
        else {
            return;
        };
        let mark = self.mark();
        let request = UpdateFileRequest {
            r#ref: name.clone(),
            version: now.version(),
            spec: secret(&name, mark),
            labels_only: false,
        };
        if let Some(owned) = self.secrets.get_mut(&name) {
            owned.maybe.push(mark);
        }
        let outcome = self
            .write(|mut client| async move { client.update_secret(request).await })
            .await;
        let Some(owned) = self.secrets.get_mut(&name) else {
            return;
        };
        match outcome {
            Outcome::Done(_) => owned.acknowledged(mark),
            Outcome::Refused(_) => owned.refused(mark),
            Outcome::Unknown => {}
        }
    }

    /// Removes a secret. The managers reject this while a service uses it.
    pub(super) async fn remove_secret(&mut self) {
        let Some(name) = self.pick_live(|client| &client.secrets) else {
            return;
        };
        if let Some(owned) = self.secrets.get_mut(&name) {
            owned.maybe_removed = true;
        }
        let request = RemoveFileRequest {
            r#ref: name.clone(),
        };
        let outcome = self
            .write(|mut client| async move { client.remove_secret(request).await })
            .await;
        let Some(owned) = self.secrets.get_mut(&name) else {
            return;
        };
        match outcome {
            Outcome::Done(_) => owned.removed = true,
            Outcome::Refused(_) => owned.maybe_removed = false,
            Outcome::Unknown => {}
        }
    }

    /// Reads and checks a secret. Returns false if the request did not complete.
    pub(super) async fn read_secret(&mut self, name: &str) -> bool {
        let request = GetFileRequest {
            r#ref: name.to_owned(),
        };
        let outcome = self
            .call(|mut client| async move { client.get_secret(request).await })
            .await;
        let mark = match outcome {
            Outcome::Done(secret) => {
                let spec = secret.spec.unwrap_or_default();
                if !spec.data.is_empty() {
                    check::report_violation(format!("the API returned the data of secret {name}"));
                }
                mark_in(spec.annotations.as_ref())
            }
            Outcome::Refused(status) if status.code() == Code::NotFound => None,
            _ => return false,
        };
        count(|counts| counts.reads += 1);
        if let Some(owned) = self.secrets.get_mut(name)
            && let Err(reason) = owned.observe(mark)
        {
            check::report_violation(format!("secret {name}: {reason}"));
        }
        true
    }
}
