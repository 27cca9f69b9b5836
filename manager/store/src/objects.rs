//! The state's object tables and change events, generated from `swarm_proto::kinds`.

use std::borrow::Borrow;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use prost::Message as _;
use swarm_proto::v1::{
    Certificate, Cluster, ClusterContainer, ClusterImage, ClusterVolume, Config, DataCopy, Network,
    Node, Object, ObjectKind, Secret, Service, StackRevision, StagedPart, Task, VolumeMove,
    VolumeRestore, object,
};
use swarm_proto::{
    CertificateId, ClusterContainerId, ClusterId, ClusterImageId, ConfigId, DataCopyId, NetworkId,
    NodeId, SecretId, ServiceId, StackRevisionId, StagedPartId, TaskId, VolumeId, VolumeMoveId,
    VolumeRestoreId,
};

/// Access to the table that stores one kind of object.
pub(crate) trait Table: Clone {
    const KIND: ObjectKind;
    type Id: Ord + Clone + Borrow<str> + for<'a> From<&'a str>;

    fn id(&self) -> &str;
    fn version(&self) -> u64;
    fn all(objects: &Objects) -> &OrdMap<Self::Id, Arc<Self>>;
    fn all_mut(objects: &mut Objects) -> &mut OrdMap<Self::Id, Arc<Self>>;
    fn event(old: Option<Arc<Self>>, new: Option<Arc<Self>>) -> Event;
}

macro_rules! objects {
    ($($Kind:ident($Id:ident) $one:ident $many:ident,)*) => {
        /// The objects of the cluster, by kind and identifier.
        #[derive(Clone, Debug, Default, PartialEq)]
        pub(crate) struct Objects {
            $(pub(crate) $many: OrdMap<$Id, Arc<$Kind>>,)*
        }

        impl Objects {
            /// Returns all objects of one kind in ID order.
            pub(crate) fn of_kind(
                &self,
                kind: ObjectKind,
            ) -> Box<dyn Iterator<Item = AnyObject> + Send + '_> {
                match kind {
                    $(ObjectKind::$Kind => {
                        Box::new(self.$many.values().cloned().map(AnyObject::$Kind))
                    })*
                    ObjectKind::Unspecified => Box::new(std::iter::empty()),
                }
            }

            pub(crate) fn remove(&mut self, object: &AnyObject) {
                match object {
                    $(AnyObject::$Kind(object) => drop(self.$many.remove(object.id.as_str())),)*
                }
            }

            pub(crate) fn len(&self) -> usize {
                0 $(+ self.$many.len())*
            }

            /// Returns one event for each object that differs from `before`.
            pub(crate) fn changes_since(&self, before: &Self) -> Vec<Event> {
                let mut events = Vec::new();
                $(events.extend(
                    differences(&before.$many, &self.$many).map(|(old, new)| $Kind::event(old, new)),
                );)*
                events
            }
        }

        /// A stored object of any kind.
        #[derive(Clone, Debug, PartialEq)]
        #[allow(missing_docs)] // one variant for each kind
        pub enum AnyObject {
            $($Kind(Arc<$Kind>),)*
        }

        impl AnyObject {
            /// Returns the object's kind.
            #[must_use]
            pub fn kind(&self) -> ObjectKind {
                match self {
                    $(Self::$Kind(_) => ObjectKind::$Kind,)*
                }
            }

            /// Returns the object's ID.
            #[must_use]
            pub fn id(&self) -> &str {
                match self {
                    $(Self::$Kind(object) => &object.id,)*
                }
            }

            /// Returns the index of the log entry that last wrote the object.
            #[must_use]
            pub fn version(&self) -> u64 {
                match self {
                    $(Self::$Kind(object) => object.version(),)*
                }
            }

            /// Returns the size of the object's struct in bytes.
            pub(crate) fn size(&self) -> usize {
                match self {
                    $(Self::$Kind(_) => size_of::<$Kind>(),)*
                }
            }

            /// Returns the size of the protobuf encoding in bytes.
            pub(crate) fn encoded_len(&self) -> usize {
                match self {
                    $(Self::$Kind(object) => object.encoded_len(),)*
                }
            }

            /// Appends the protobuf encoding to `to`.
            pub(crate) fn encode(&self, to: &mut Vec<u8>) {
                match self {
                    $(Self::$Kind(object) => object.encode_raw(to),)*
                }
            }
        }

        impl From<&AnyObject> for Object {
            fn from(stored: &AnyObject) -> Self {
                match stored {
                    $(AnyObject::$Kind(object) => object.into(),)*
                }
            }
        }

        /// Converts a protobuf object. Returns `None` if this swarmd does not know its kind.
        pub(crate) fn stored(object: Object) -> Option<AnyObject> {
            Some(match object.object? {
                $(object::Object::$Kind(object) => AnyObject::$Kind(Arc::new(object)),)*
            })
        }

        /// A change to one object. `old` is `None` for a creation, and `new` is `None` for a
        /// removal.
        #[derive(Clone, Debug, PartialEq)]
        #[allow(missing_docs)] // one variant for each kind, with `old` and `new` as said above
        pub enum Event {
            $($Kind { old: Option<Arc<$Kind>>, new: Option<Arc<$Kind>> },)*
        }

        impl Event {
            /// Returns the object before the change.
            #[must_use]
            pub fn before(&self) -> Option<AnyObject> {
                match self {
                    $(Self::$Kind { old, .. } => old.clone().map(AnyObject::$Kind),)*
                }
            }

            /// Returns the object after the change.
            #[must_use]
            pub fn after(&self) -> Option<AnyObject> {
                match self {
                    $(Self::$Kind { new, .. } => new.clone().map(AnyObject::$Kind),)*
                }
            }

            /// Returns the object's kind.
            #[must_use]
            pub fn kind(&self) -> ObjectKind {
                match self {
                    $(Self::$Kind { .. } => ObjectKind::$Kind,)*
                }
            }

            /// Returns the object's ID.
            #[must_use]
            pub fn id(&self) -> &str {
                let id = match self {
                    $(Self::$Kind { old, new } => new.as_ref().or(old.as_ref()).map(|object| &object.id),)*
                };
                id.map_or("", String::as_str)
            }
        }

        $(impl Table for $Kind {
            const KIND: ObjectKind = ObjectKind::$Kind;
            type Id = $Id;

            fn id(&self) -> &str {
                &self.id
            }

            fn version(&self) -> u64 {
                self.version()
            }

            fn all(objects: &Objects) -> &OrdMap<$Id, Arc<Self>> {
                &objects.$many
            }

            fn all_mut(objects: &mut Objects) -> &mut OrdMap<$Id, Arc<Self>> {
                &mut objects.$many
            }

            fn event(old: Option<Arc<Self>>, new: Option<Arc<Self>>) -> Event {
                Event::$Kind { old, new }
            }
        })*
    };
}

swarm_proto::kinds!(objects);

/// Returns the objects whose IDs sort after `id`.
pub(crate) fn after<'a, K: Ord + Borrow<str>, T>(
    objects: &'a OrdMap<K, Arc<T>>,
    id: &str,
) -> impl Iterator<Item = &'a Arc<T>> + use<'a, K, T> {
    let range = (Bound::Excluded(id), Bound::Unbounded);
    objects.range::<_, str>(range).map(|(_, object)| object)
}

fn differences<'a, K: Ord, T: PartialEq>(
    before: &'a OrdMap<K, Arc<T>>,
    after: &'a OrdMap<K, Arc<T>>,
) -> impl Iterator<Item = (Option<Arc<T>>, Option<Arc<T>>)> {
    before.diff(after).map(|difference| match difference {
        DiffItem::Add(_, new) => (None, Some(new.clone())),
        DiffItem::Update {
            old: (_, old),
            new: (_, new),
        } => (Some(old.clone()), Some(new.clone())),
        DiffItem::Remove(_, old) => (Some(old.clone()), None),
    })
}
