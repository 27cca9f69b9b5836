//! The shared object model: generated messages, identifiers, task states and defaults.
//!
//! Everything that is stored, replicated, sent or shown is one of these types.
//! Touches neither network, disk nor clock.

mod accessors;
pub mod actions;
pub mod address;
pub mod architecture;
pub mod backoff;
pub mod blocker;
pub mod bug_injection;
pub mod cause;
pub mod confirmation;
pub mod credential_helper;
pub mod defaults;
pub mod encryption;
pub mod errors;
pub mod generic_resources;
pub mod id;
pub mod image;
pub mod jobs;
mod kinds;
pub mod level;
pub mod liveness;
pub mod names;
pub mod network;
pub mod recent;
pub mod rollout;
pub mod round_trip;
pub mod size;
mod spec;
mod storage;
pub mod task_model;
pub mod task_state;
pub mod traffic;
mod wire;

/// Messages and services generated from `proto/swarm/v1/*.proto`.
#[allow(missing_docs, clippy::all)] // generated: the comments are in the .proto files
pub mod v1 {
    tonic::include_proto!("swarm.v1");
}

/// Encoded descriptors of all files, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] =
    include_bytes!(concat!(env!("OUT_DIR"), "/swarm_descriptor.bin"));

pub use id::{
    CertificateId, ClusterContainerId, ClusterId, ClusterImageId, ConfigId, ContainerId,
    DataCopyId, NetworkId, NodeId, SecretId, ServiceId, SessionId, Siblings, StackRevisionId,
    StagedPartId, TaskId, VolumeId, VolumeMoveId, VolumeRestoreId,
};
pub use kinds::KINDS;
pub use spec::{
    capability, cron, difference, docker_paths, extra_host, hidden, host, keyword, log_driver,
    mount, one_off, policy, port_check, ports, privileges, rehearsal, replace, routes, secret_env,
    settings, signal, task_restart, template, validate,
};
pub use storage::{
    data, data_choice, directories, hostnames, image_volumes, lineage, restores, standby,
    volume_record, volume_state, volumes, writers,
};
pub use wire::assignments::{ChangesError, pack};
pub use wire::shared::Shared;
pub use wire::{codec, metadata, paging, time, windows};

// These types contain no floats, so equality is reflexive. With `Eq`, `Arc` compares pointers
// first, which is fast because successive cluster states share most of their objects.
impl Eq for v1::Node {}
impl Eq for v1::Task {}
impl Eq for v1::Network {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;
    use prost_types::FileDescriptorSet;
    use prost_types::field_descriptor_proto::Type;

    #[test]
    fn messages_that_implement_eq_have_no_floats() {
        let set = FileDescriptorSet::decode(super::FILE_DESCRIPTOR_SET).expect("ours");
        let described = |name: &str| {
            let mut all = set.file.iter().flat_map(|file| {
                let package = format!(".{}", file.package());
                let messages = file.message_type.iter();
                messages.map(move |message| (format!("{package}.{}", message.name()), message))
            });
            all.find(|(full, _)| full == name)
                .map(|(_, message)| message)
        };
        let mut seen = BTreeSet::new();
        let mut floats = |root: &str| {
            let mut to_see = vec![root.to_owned()];
            let mut found = Vec::new();
            while let Some(name) = to_see.pop() {
                // Map entries and other nested types are not found here; their parent's loop covers
                // them.
                let Some(message) = described(&name).filter(|_| seen.insert(name.clone())) else {
                    continue;
                };
                let nested = message
                    .nested_type
                    .iter()
                    .flat_map(|entry| entry.field.iter());
                for field in message.field.iter().chain(nested) {
                    match field.r#type() {
                        Type::Float | Type::Double => {
                            found.push(format!("{name}.{}", field.name()))
                        }
                        Type::Message => to_see.push(field.type_name().to_owned()),
                        _ => {}
                    }
                }
            }
            found
        };
        for root in [".swarm.v1.Node", ".swarm.v1.Task", ".swarm.v1.Network"] {
            assert_eq!(floats(root), Vec::<String>::new());
        }
        // Positive control: the search does find floats.
        assert_eq!(floats(".swarm.v1.Service").len(), 1);
        assert!(seen.contains(".swarm.v1.ContainerSpec"), "{seen:?}");
    }
}
