//! Container images: registries, layers and the on-disk store.
//!
//! [`ImageService`] is the entry point. It pulls, pushes, loads, saves, tags and removes the images
//! of one node. This crate knows nothing about containers: the caller reports which images are in
//! use, and mounts the layers from the [`ImageStore`].
//!
//! ```text
//! registry ── pull ──▶┐           ┌── push ──▶ registry
//!                     ├── store ──┼── save ──▶ archive
//! archive ─── load ──▶┤           ├──────────▶ overlayfs (the caller)
//! other nodes ───────▶┘           └──────────▶ other nodes
//! ```
//!
//! Registries and archives are untrusted: their contents are verified by digest and limited in size.

mod access;
mod contents;
mod credential_helper;
mod error;
mod exportable;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod implicit;
pub mod layer;
mod migrations;
mod model;
mod progress;
mod pull;
mod push;
mod reference;
mod registry;
mod save;
mod service;
mod settings;
mod store;
mod timing;

use swarm_image_format::{archive, config, digest, document, load, platform};

pub use access::ImageAccess;
pub use config::{ImageConfig, ImageHealth, ImageProcess, ImageRootfs};
pub use error::ImageError;
pub use model::{HistoryEntry, Image, ImageUser, ImageUsers, ImagesInUse, PruneOptions, Removed};
pub use progress::{LoadedImage, Progress, ProgressStream};
pub use pull::{BlobError, BlobSource, BlobStream, PullRules, ResolvedImage};
pub use reference::{familiar, repository_of};
pub use service::{ExportScope, ImageService, Received, SharedImages};
pub use settings::{ImageLimits, ImageSettings};
pub use store::{ImageRecord, ImageStore};
pub use swarm_http_client::Proxies;
