//! Removes keys, tokens, secret data and credentials from objects sent to clients.
//! [`super::viewer`] hides what only some users may see.

use swarm_proto::Shared;
use swarm_proto::v1::{
    AcmeConfig, BackupRecord, Cluster, Config, Node, Object, Secret, Service, ServiceSpec, Task,
    TaskSpec, object,
};

pub(super) fn cluster(cluster: &mut Cluster) {
    if let Some(root) = &mut cluster.root_ca {
        root.key_pem.clear();
        root.join_tokens = None;
        root.next.iter_mut().for_each(|next| next.key_pem.clear());
    }
    cluster.unlock_key.clear();
    cluster.notifications = None;
    cluster.unplaced_directories.clear();
    cluster
        .spec
        .iter_mut()
        .for_each(|spec| acme(&mut spec.acme));
    cluster
        .acme_account
        .iter_mut()
        .for_each(|account| account.credentials.clear());
    if let Some(schedule) = &mut cluster.backup_schedule {
        schedule.key.clear();
        schedule
            .volumes
            .iter_mut()
            .for_each(|volumes| volumes.key_file.clear());
        (schedule.credentials, schedule.image_key) = (None, None);
    }
    backup_record(&mut cluster.last_backup);
}

fn acme(config: &mut Option<AcmeConfig>) {
    let accounts = config.iter_mut().flat_map(|it| &mut it.external_account);
    accounts.for_each(|account| account.key.clear());
}

/// Removes the location, which only admins see.
pub(super) fn backup_record(record: &mut Option<BackupRecord>) {
    record.iter_mut().for_each(|it| it.location.clear());
}

/// Removes the node's list of volumes with restricted access. Every user can see nodes, but must
/// not see other teams' volumes.
pub(super) fn node(node: &mut Node) {
    node.restricted_volumes.clear();
}

pub(super) fn service(service: &mut Service) {
    // Omit the history, which can be as large as ten specs. Clients request it separately.
    service.history.clear();
    for spec in [&mut service.spec, &mut service.previous_spec]
        .into_iter()
        .flatten()
    {
        service_spec(spec);
    }
}

pub(super) fn task(task: &mut Task) {
    task.spec.iter_mut().for_each(task_spec);
}

pub(super) fn secret(secret: &mut Secret) {
    if let Some(spec) = &mut secret.spec {
        spec.data.clear();
    }
}

/// Does nothing: users may read a config's data.
pub(super) fn config(_: &mut Config) {}

pub(super) fn object(changed: &mut Object) {
    match &mut changed.object {
        Some(object::Object::Cluster(found)) => cluster(found),
        Some(object::Object::Service(found)) => service(found),
        Some(object::Object::Task(found)) => task(found),
        Some(object::Object::Secret(found)) => secret(found),
        Some(object::Object::Config(found)) => config(found),
        Some(object::Object::Node(found)) => node(found),
        Some(object::Object::ClusterVolume(found)) => backup_record(&mut found.last_backup),
        Some(object::Object::Certificate(found)) => {
            found
                .issued
                .iter_mut()
                .for_each(|issued| issued.key_pem.clear());
            found
                .supplied
                .iter_mut()
                .for_each(|supplied| supplied.key_pem.clear());
            found
                .failure
                .iter_mut()
                .for_each(|failure| acme(&mut failure.config));
            found
                .order
                .iter_mut()
                .for_each(|order| order.key_pem.clear());
        }
        Some(object::Object::VolumeRestore(found)) => {
            // Like the location of a backup, its path is for admins.
            found.message.clear();
            for wanted in found.volumes.iter_mut().flat_map(|it| &mut it.wanted) {
                wanted.source.take_if(|source| source.is_backup());
                wanted.passed_over.clear();
            }
        }
        Some(object::Object::ClusterImage(found)) => found.blobs.clear(),
        Some(
            object::Object::Network(_)
            | object::Object::ClusterContainer(_)
            | object::Object::VolumeMove(_)
            | object::Object::DataCopy(_),
        )
        | None => {}
        // Internal objects are never sent to clients.
        Some(object::Object::StackRevision(_) | object::Object::StagedPart(_)) => {
            changed.object = None;
        }
    }
}

pub(super) fn service_spec(spec: &mut ServiceSpec) {
    spec.task.iter_mut().for_each(task_spec);
}

fn task_spec(spec: &mut Shared<TaskSpec>) {
    // Mutating a shared spec copies it, so do so only if there are credentials to remove.
    if spec.logins().next().is_some() {
        spec.map_logins(|_| None);
    }
}
