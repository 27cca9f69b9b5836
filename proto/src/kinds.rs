//! The list of object kinds, and the accessors that they have in common.

use std::sync::Arc;

use crate::ports::overlap;
use crate::v1::{
    Certificate, Cluster, ClusterContainer, ClusterImage, ClusterVolume, Config, DataCopy, Meta,
    Network, Node, NodeState, Object, ObjectKind, PortConfig, Secret, Service, StackRevision,
    StagedPart, TakenPort, Task, TaskState, TaskStatus, VolumeMove, VolumeRestore, object,
};

/// Calls the macro `$make` with every kind of object, in dependency order.
///
/// Each entry has the message, the ID type, and the singular and plural names. A new kind needs a
/// line here, its messages in `objects.proto` and `store.proto`, and a file in each component that handles it.
#[macro_export]
macro_rules! kinds {
    ($make:ident) => {
        $make! {
            Cluster(ClusterId) cluster clusters,
            Node(NodeId) node nodes,
            Network(NetworkId) network networks,
            Secret(SecretId) secret secrets,
            Config(ConfigId) config configs,
            Service(ServiceId) service services,
            Task(TaskId) task tasks,
            ClusterContainer(ClusterContainerId) container containers,
            StackRevision(StackRevisionId) revision revisions,
            StagedPart(StagedPartId) part parts,
            ClusterVolume(VolumeId) volume volumes,
            VolumeMove(VolumeMoveId) volume_move volume_moves,
            Certificate(CertificateId) certificate certificates,
            ClusterImage(ClusterImageId) image images,
            DataCopy(DataCopyId) copy copies,
            VolumeRestore(VolumeRestoreId) volume_restore volume_restores,
        }
    };
}

fn version(meta: Option<&Meta>) -> u64 {
    let version = meta.and_then(|meta| meta.version);
    version.map_or(0, |version| version.index)
}

macro_rules! objects {
    ($($Kind:ident($Id:ident) $one:ident $many:ident,)*) => {
        /// All kinds, in dependency order.
        pub const KINDS: &[ObjectKind] = &[$(ObjectKind::$Kind),*];

        $(
            impl $Kind {
                /// Index of the Raft entry that last wrote the object; 0 if it is not stored yet.
                #[must_use]
                pub fn version(&self) -> u64 {
                    version(self.meta.as_ref())
                }

                /// The action that removes the object, conditional on its version.
                #[must_use]
                pub fn removal(&self) -> crate::v1::StoreAction {
                    crate::actions::remove(ObjectKind::$Kind, &self.id, self.version())
                }
            }

            impl From<$Kind> for Object {
                fn from(object: $Kind) -> Self {
                    Self { object: Some(object::Object::$Kind(object)) }
                }
            }

            impl From<&Arc<$Kind>> for Object {
                fn from(object: &Arc<$Kind>) -> Self {
                    $Kind::clone(object).into()
                }
            }
        )*

        impl Object {
            /// The object's kind; `Unspecified` if it is empty or unknown to this swarmd.
            #[must_use]
            pub fn kind(&self) -> ObjectKind {
                match &self.object {
                    $(Some(object::Object::$Kind(_)) => ObjectKind::$Kind,)*
                    None => ObjectKind::Unspecified,
                }
            }

            /// The object's ID; empty if there is no object.
            #[must_use]
            pub fn id(&self) -> &str {
                match &self.object {
                    $(Some(object::Object::$Kind(object)) => &object.id,)*
                    None => "",
                }
            }

            /// Index of the Raft entry that last wrote the object; 0 if it is not stored yet.
            #[must_use]
            pub fn version(&self) -> u64 {
                match &self.object {
                    $(Some(object::Object::$Kind(object)) => object.version(),)*
                    None => 0,
                }
            }
        }

        impl ObjectKind {
            /// The name for messages, such as "service".
            #[must_use]
            pub fn word(self) -> &'static str {
                match self {
                    $(Self::$Kind => stringify!($one),)*
                    Self::Unspecified => "object",
                }
            }

        }
    };
}

kinds!(objects);

impl Task {
    /// The task's last reported state.
    #[must_use]
    pub fn state(&self) -> TaskState {
        self.status
            .as_ref()
            .map_or(TaskState::New, TaskStatus::state)
    }
}

impl Node {
    /// Returns the host program that already uses the published port, according to the node's last
    /// report. Ignores nodes that are not ready.
    #[must_use]
    pub fn program_at(&self, port: &PortConfig) -> Option<&TakenPort> {
        let status = self.status.as_ref()?;
        let description = self.description.as_ref()?;
        let mut taken = description.taken_ports.iter();
        taken.find(|taken| {
            status.state() == NodeState::Ready
                && (taken.protocol, taken.port) == (port.protocol, port.published_port)
                && (port.address.is_empty()
                    || taken.address.is_empty()
                    || port
                        .host_ip()
                        .is_some_and(|ip| overlap(Some(ip), taken.address.parse().ok())))
        })
    }
}

impl TakenPort {
    /// The program that holds the port, for messages.
    #[must_use]
    pub fn holder(&self) -> &str {
        match self.program.as_str() {
            "" => "another program",
            program => program,
        }
    }
}

macro_rules! named {
    ($($Spec:ty),*) => {$(
        impl $Spec {
            /// The user-given name; may be empty.
            #[must_use]
            pub fn name(&self) -> &str {
                self.annotations.as_ref().map_or("", |annotations| annotations.name.as_str())
            }
        }
    )*};
}

named!(
    crate::v1::ClusterSpec,
    crate::v1::FileSpec,
    crate::v1::NetworkSpec,
    crate::v1::ServiceSpec
);

macro_rules! named_by_spec {
    ($($Kind:ident),*) => {$(
        impl $Kind {
            /// The user-given name; may be empty.
            #[must_use]
            pub fn name(&self) -> &str {
                self.spec.as_ref().map_or("", |spec| spec.name())
            }
        }
    )*};
}

named_by_spec!(Cluster, Config, Network, Secret, Service);

impl Node {
    /// The node's hostname, or its ID while the hostname is unknown.
    #[must_use]
    pub fn hostname(&self) -> &str {
        let known = self.description.as_ref().map(|known| &known.hostname);
        known.filter(|name| !name.is_empty()).unwrap_or(&self.id)
    }

    /// What the node has announced that it is about to do.
    #[must_use]
    pub fn departure(&self) -> crate::v1::Departure {
        self.description
            .as_ref()
            .map_or_else(Default::default, |known| known.departure())
    }

    /// Digests of the root CA that issued the node's certificate, and of the root CA it trusts.
    #[must_use]
    pub fn roots(&self) -> [&str; 2] {
        match &self.description {
            Some(known) if known.issuer_digest.is_empty() => {
                [&known.trust_root_digest; 2].map(String::as_str)
            }
            Some(known) => [&known.issuer_digest, &known.trust_root_digest],
            None => [""; 2],
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    macro_rules! one_of_each {
        ($($Kind:ident($Id:ident) $one:ident $many:ident,)*) => {
            [$(Object::from($Kind { id: "x".into(), ..$Kind::default() })),*]
        };
    }

    /// The snapshot writer relies on these numbers.
    #[test]
    fn a_kind_has_the_number_of_its_field() {
        for object in kinds!(one_of_each) {
            let kind = object.kind();
            assert_eq!(
                object.encode_to_vec()[0],
                ((kind as u8) << 3) | 2,
                "{kind:?}"
            );
            assert_eq!((object.id(), object.version()), ("x", 0));
            assert!(kind.as_str_name().to_lowercase().ends_with(kind.word()));
        }
    }
}
