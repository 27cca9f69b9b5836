//! Rebuilds the layer blobs of an image that an older release stored without them.
//!
//! The new blobs hold the same files but rarely the same bytes, so the image usually gets a new ID.
//! All functions block.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::os::fd::OwnedFd;

use serde_json::{Value, json};
use swarm_space::Guarded;
use swarm_sys::pack::Packer;

use crate::archive::Compression;
use crate::digest::Digester;
use crate::digest::digest_of;
use crate::document::{Descriptor, Document};
use crate::store::{ImageRecord, ImageStore};

/// Writes the blobs of an image of the store `from` to the store `to`, and returns its record there.
pub(crate) fn rebuild_blobs(
    from: &ImageStore,
    record: &ImageRecord,
    to: &ImageStore,
) -> io::Result<ImageRecord> {
    let layers = record.layers.iter().map(|id| pack_layer(from, id, to));
    let layers = layers.collect::<io::Result<Vec<_>>>()?;
    let config = from.blob(&record.config).ok_or(io::ErrorKind::NotFound)?;
    let config = with_layers(config, &layers)?;
    let manifest = Document::generate(&config, &layers);
    to.put_content(&config)?;
    to.put_content(&manifest.bytes)?;
    Ok(ImageRecord {
        config: digest_of(&config),
        manifest: manifest.digest,
        ..ImageRecord::default()
    })
}

/// Packs the unpacked layer `id` of the store `from` into a blob of the store `to`.
fn pack_layer(from: &ImageStore, id: &str, to: &ImageStore) -> io::Result<Descriptor> {
    let files = from.layers_dir().join(ImageStore::layer_name(id));
    let files = OwnedFd::from(File::open(files.join("fs"))?);
    let path = to.temporary();
    let file = BufWriter::with_capacity(128 << 10, Guarded::new(File::create_new(&path)?));
    let mut packer = Packer::of_layer(Digester::new(file));
    packer.add_contents(&files)?;
    let mut written = packer.finish()?;
    written.flush()?;
    let (digest, size) = written.finish();
    to.link_content(&digest, &path)?;
    fs::remove_file(path)?;
    let media_type = Compression::None.layer_media_type();
    Ok(Descriptor::new(media_type, &digest, size))
}

/// Returns the image configuration with its diff IDs replaced by the digests of `layers`. Returns
/// it unchanged if they are the same, so that the image keeps its ID.
fn with_layers(bytes: Vec<u8>, layers: &[Descriptor]) -> io::Result<Vec<u8>> {
    let mut config: Value = serde_json::from_slice(&bytes)?;
    let digests: Value = layers.iter().map(|layer| layer.digest.as_str()).collect();
    if config["rootfs"]["diff_ids"] == digests {
        return Ok(bytes);
    }
    config["rootfs"] = json!({ "type": "layers", "diff_ids": digests });
    // The history must have exactly one step without `empty_layer` per layer. The store drops
    // duplicate layers, which leaves too many such steps, so mark the earliest ones as empty.
    let steps = config["history"].as_array_mut().into_iter().flatten();
    let steps = steps.filter(|step| step.is_object() && step["empty_layer"] != true);
    let mut makers: Vec<&mut Value> = steps.collect();
    let surplus = makers.len().saturating_sub(layers.len());
    for step in makers.iter_mut().take(surplus) {
        step["empty_layer"] = true.into();
    }
    Ok(serde_json::to_vec(&config)?)
}
