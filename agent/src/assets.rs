//! Follows this node's assets: passes the certificates of routes to the HTTPS proxy, keeps the
//! images that the managers have placed here, and downloads those of updates ahead.

mod blobs;
mod prefetch;

use std::sync::Arc;

use swarm_image::SharedImages;
use swarm_proto::v1::node_assets_client::NodeAssetsClient;
use swarm_proto::v1::{
    Assets, ContainerSpec, ImageCopy, KeptImage, ReportImageRequest, WatchAssetsRequest,
};
use swarm_sys::retry::pause;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::blobs::Blobs;
use crate::tasks::driver::Deps;

/// Maximum size of a node's assets, in bytes: the largest certificate for each possible route.
const ASSETS_MAX: usize = 128 << 20;

struct Follower<'a> {
    deps: &'a Deps,
    images: &'a dyn SharedImages,
    /// The images that this node must keep.
    kept: watch::Sender<Vec<KeptImage>>,
    /// The images that updates will bring to this node.
    upcoming: watch::Sender<Vec<ContainerSpec>>,
}

/// Runs until cancelled.
pub(crate) async fn follow(deps: Arc<Deps>, cancel: CancellationToken) {
    let Some(images) = deps.runtime.shared_images() else {
        return;
    };
    images.set_peers(Some(Blobs::through(&deps.link)));
    let follower = Follower {
        deps: &deps,
        images,
        kept: watch::Sender::default(),
        upcoming: watch::Sender::default(),
    };
    tokio::select! {
        () = cancel.cancelled() => {}
        never = follower.watch() => never,
        never = follower.keep() => never,
        never = prefetch::run(&*deps.runtime, follower.upcoming.subscribe()) => never,
    }
    images.set_peers(None);
}

impl Follower<'_> {
    async fn watch(&self) -> ! {
        let open = |channel| async {
            let mut client = NodeAssetsClient::new(channel).max_decoding_message_size(ASSETS_MAX);
            let certificates = self.deps.dataplane.serves_routes();
            client
                .watch_assets(WatchAssetsRequest { certificates })
                .await
        };
        let apply = |_, assets| self.apply(assets);
        self.deps.link.follow("assets", open, apply).await
    }

    async fn apply(&self, assets: Assets) -> Result<(), Status> {
        self.upcoming.send_replace(assets.upcoming);
        let certificates = assets.certificates.unwrap_or_default();
        self.deps.dataplane.set_certificates(certificates).await;
        let references = assets.images.iter().map(|it| it.reference.clone());
        self.images.set_reserved(references.collect()).await?;
        if *self.kept.borrow() != assets.images {
            self.kept.send_replace(assets.images);
        }
        Ok(())
    }

    async fn keep(&self) -> ! {
        let (mut kept, never) = (self.kept.subscribe(), CancellationToken::new());
        let mut failures = 0;
        loop {
            let mut images = kept.borrow_and_update().clone();
            // A push waits for a new copy.
            images.sort_by_key(|image| image.copy != Some(ImageCopy::default()));
            let mut has_all = true;
            for image in images {
                has_all &= self.store(image).await;
            }
            failures = if has_all { 0 } else { failures + 1 };
            tokio::select! {
                _ = kept.changed() => {}
                () = self.images.lost_blob() => {}
                _ = pause(failures, &never), if !has_all => {}
            }
        }
    }

    /// Makes sure that the node has the image, and that the managers know. Returns whether both hold.
    async fn store(&self, image: KeptImage) -> bool {
        let error = self.images.replicate(&image.reference).await.err();
        let copy = ImageCopy {
            stored: error.is_none(),
            error: error.map(|error| error.to_string()).unwrap_or_default(),
        };
        let is_stored = copy.stored;
        let known = image.copy.unwrap_or_default();
        if (known.stored, known.error.is_empty()) == (is_stored, is_stored) {
            return is_stored;
        }
        let request = ReportImageRequest {
            id: image.id,
            copy: Some(copy),
        };
        let report = |channel| async {
            NodeAssetsClient::new(channel)
                .report_image(request.clone())
                .await
        };
        self.deps.link.request(report).await.is_ok() && is_stored
    }
}
