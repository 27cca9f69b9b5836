//! Follows this node's assets: passes the certificates of routes to the HTTPS proxy, and keeps the
//! images that the managers have placed here.

mod link;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use swarm_image::ImageService;
use swarm_network::Dataplane;
use swarm_proto::v1::node_assets_client::NodeAssetsClient;
use swarm_proto::v1::{ImageCopy, KeptImage, ReportImageRequest, WatchAssetsRequest};
use swarm_runtime::Runtime;
use swarm_sys::retry::pause;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

pub(crate) use self::link::SessionLink;

/// Maximum size of a node's assets, in bytes: the largest certificate for each possible route.
const ASSETS_MAX: usize = 128 << 20;

struct Follower<'a> {
    link: SessionLink,
    images: &'a ImageService,
    dataplane: Arc<dyn Dataplane>,
    /// The images that this node must keep.
    kept: watch::Sender<Vec<KeptImage>>,
}

/// Runs until cancelled. Does nothing on a node whose runtime is simulated.
pub(crate) async fn follow(
    link: SessionLink,
    runtime: Arc<dyn Runtime>,
    dataplane: Arc<dyn Dataplane>,
    cancel: CancellationToken,
) {
    let Some(images) = runtime.image_service() else {
        return;
    };
    images.set_peers(Some(Arc::new(link.clone())));
    let follower = Follower {
        link,
        images,
        dataplane,
        kept: watch::Sender::default(),
    };
    tokio::select! {
        () = cancel.cancelled() => {}
        never = follower.watch() => match never {},
        never = follower.keep() => match never {},
    }
    images.set_peers(None);
}

/// Makes the cluster's images ordinary ones, when the node leaves.
pub(crate) async fn release(runtime: &dyn Runtime) {
    if let Some(images) = runtime.image_service()
        && let Err(error) = images.set_reserved(BTreeSet::new()).await
    {
        tracing::warn!(%error, "cannot release the cluster's images");
    }
}

impl Follower<'_> {
    async fn watch(&self) -> Infallible {
        loop {
            let (manager, ended) = self.link.next_session().await;
            let retrying = async {
                for attempt in 0.. {
                    pause(attempt, &CancellationToken::new()).await;
                    let Err(status) = self.receive(&manager).await;
                    tracing::debug!(%status, "the watch of certificates and images has ended");
                    // An older manager refuses methods that it does not know.
                    if matches!(status.code(), Code::PermissionDenied | Code::Unimplemented) {
                        std::future::pending::<()>().await;
                    }
                }
            };
            tokio::select! {
                () = ended => {}
                () = retrying => {}
            }
        }
    }

    async fn receive(&self, manager: &str) -> Result<Infallible, Status> {
        let channel = self.link.channel_to(manager)?;
        let mut client = NodeAssetsClient::new(channel).max_decoding_message_size(ASSETS_MAX);
        let certificates = self.dataplane.serves_routes();
        let messages = client.watch_assets(WatchAssetsRequest { certificates });
        let mut messages = messages.await?.into_inner();
        while let Some(assets) = messages.message().await? {
            (self
                .dataplane
                .set_certificates(assets.certificates.unwrap_or_default()))
            .await;
            let references = assets.images.iter().map(|it| it.reference.clone());
            let reserved = self.images.set_reserved(references.collect()).await;
            reserved.map_err(|error| Status::internal(error.to_string()))?;
            if *self.kept.borrow() != assets.images {
                self.kept.send_replace(assets.images);
            }
        }
        Err(Status::unavailable("the manager has closed the stream"))
    }

    async fn keep(&self) -> Infallible {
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
        let reported = async {
            NodeAssetsClient::new(self.link.channel()?)
                .report_image(request)
                .await
        };
        reported.await.is_ok() && is_stored
    }
}
