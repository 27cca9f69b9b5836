//! The responses of `docker container prune`, `docker image prune` and `docker volume prune`.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::image::ImageDeleteItem;
use crate::serialize::non_default;

/// A prune response: the removed objects and the reclaimed space. Implementations differ in the
/// JSON key of the object list.
pub trait PruneReport: Serialize + DeserializeOwned {
    /// What the report says about one removed object.
    type Item: PartialEq;

    /// Creates a report. `reclaimed` is in bytes.
    fn new(deleted: Vec<Self::Item>, reclaimed: u64) -> Self;

    /// Returns the removed objects and the number of reclaimed bytes.
    fn into_parts(self) -> (Vec<Self::Item>, u64);
}

macro_rules! prune_report {
    ($(#[$doc:meta])* $name:ident { $list:ident: $item:ty }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        pub struct $name {
            pub $list: Option<Vec<$item>>,
            pub space_reclaimed: u64,
        }

        impl PruneReport for $name {
            type Item = $item;

            fn new(deleted: Vec<$item>, reclaimed: u64) -> Self {
                Self { $list: non_default(deleted), space_reclaimed: reclaimed }
            }

            fn into_parts(self) -> (Vec<$item>, u64) {
                (self.$list.unwrap_or_default(), self.space_reclaimed)
            }
        }
    };
}

prune_report! {
    /// The IDs of the removed containers.
    ContainerPruneReport { containers_deleted: String }
}

prune_report! {
    /// The removed tags and images.
    ImagePruneReport { images_deleted: ImageDeleteItem }
}

prune_report! {
    /// The names of the removed volumes.
    VolumePruneReport { volumes_deleted: String }
}

/// A volume that pruning would remove. Not part of Docker's API.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PrunableVolume {
    /// The volume's name.
    pub name: String,
    /// Changes when the volume is used or replaced.
    pub fingerprint: String,
}

/// A request to prune the volumes that a user has confirmed. Not part of Docker's API.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfirmedPrune {
    /// The volumes, as they were listed.
    pub volumes: Vec<PrunableVolume>,
}
