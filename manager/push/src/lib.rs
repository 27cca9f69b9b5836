//! The push of an image to the cluster: stores it on this manager, records it, and waits for its
//! second copy. [`export`] reads an image back.

mod export;
mod forward;
mod upload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use swarm_identity::Principal;
use swarm_image::{BlobSource, SharedImages};
use swarm_image_format::digest::digest_of;
use swarm_manager::control::Control;
use swarm_manager::images::reach;
use swarm_manager::images::reconciler::{self, COPIES};
use swarm_manager::images::sources::Source;
use swarm_manager::{Manager, Relay};
use swarm_proto::NodeId;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::push_response::Message;
use swarm_proto::v1::{
    ClusterImage, PersonRole, PushHead, PushRequest, PushResponse, PushedImage, push_request,
};
use swarm_store::{State, Store};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Status, Streaming};

pub use self::export::{Export, export};
use self::forward::Forwarder;
use self::upload::{Client, Responses, Upload};

/// How long a push waits for the image's second copy.
const IMAGE_COPY_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for the first message of a push.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// One push.
pub struct Push {
    user: Arc<Principal>,
    node_id: NodeId,
    control: Control,
    store: Arc<Store>,
    /// Notifies of changes to the image's record.
    changed: watch::Receiver<()>,
    relay: Relay,
    responses: Responses,
}

impl Push {
    /// Prepares a push by `user` to the manager on the node `node_id`.
    pub fn new(
        manager: &Manager,
        node_id: NodeId,
        store: Arc<Store>,
        user: Arc<Principal>,
        responses: Responses,
    ) -> Self {
        Self {
            user,
            node_id,
            control: manager.control().clone(),
            store,
            changed: manager.asset_changes().subscribe(),
            relay: manager.relay().clone(),
            responses,
        }
    }

    /// Receives the image into `images`, and returns the last response.
    pub async fn run(
        self,
        images: &dyn SharedImages,
        mut requests: Streaming<PushRequest>,
    ) -> Result<PushResponse, Status> {
        let head = read_head(&mut requests).await?;
        if !head.restores.is_empty() {
            return self.restore(images, head, requests).await;
        }
        let mut image = describe(&head)?;
        image.labels.extend(self.user.rights.labels.clone());
        let state = self.control.admit_image(&image).await?;
        // Knowing the digest of another team's layer proves no right to it.
        let rights = &self.user.rights;
        let visible = || state.images().filter(|it| rights.cover(&it.labels));
        let only_from = rights
            .are_limited()
            .then(|| visible().map(|it| it.reference()).collect());
        let upload = Upload {
            elsewhere: self.blobs_elsewhere(&state, visible()).into(),
            relay: self.relay.clone(),
            client: Client::new(head.manifest.clone(), requests, self.responses.clone()),
        };
        // The other node would complete a limited user's image with layers of other teams.
        let forwarder = Forwarder::plan(&state, &self.node_id, image.clone(), &head);
        let Some(forwarder) = forwarder.filter(|_| !rights.are_limited()) else {
            return self.store(images, image, Arc::new(upload), only_from).await;
        };
        image.copies.entry(forwarder.node_id.clone()).or_default();
        let (upload, transfer) = forwarder.follow(upload, images, self.relay.clone());
        tokio::select! {
            result = self.store(images, image, Arc::new(upload), only_from) => result,
            never = transfer.then(|()| std::future::pending()) => never,
        }
    }

    /// Stores the content of an image that is already recorded, and waits for its copies.
    async fn restore(
        mut self,
        images: &dyn SharedImages,
        head: PushHead,
        requests: Streaming<PushRequest>,
    ) -> Result<PushResponse, Status> {
        let rights = &self.user.rights;
        if !rights.include(PersonRole::Admin) || rights.are_limited() {
            return Err(Status::permission_denied(
                "only an admin can restore an image",
            ));
        }
        let digest = digest_of(&head.manifest);
        let image = self.control.recorded_image(&head.restores, &digest).await?;
        let client = Client::new(head.manifest, requests, self.responses.clone());
        let _hold = images.hold().await;
        images
            .receive(&image.reference(), Arc::new(client), None)
            .await?;
        let user = Arc::clone(&self.user);
        self.control.record_copy(user, &image.id).await?;
        let message = Some(Message::Pushed(self.await_copies(&image.id).await?));
        Ok(PushResponse { message })
    }

    /// Stores and records the image, and waits for its copies.
    async fn store(
        mut self,
        images: &dyn SharedImages,
        mut image: ClusterImage,
        upload: Arc<dyn BlobSource>,
        only_from: Option<BTreeSet<String>>,
    ) -> Result<PushResponse, Status> {
        // Nothing protects the image from garbage collection before the node has seen its record.
        let _hold = images.hold().await;
        let reference = image.reference();
        let received = images
            .receive(&reference, upload, only_from.as_ref())
            .await?;
        (image.platform, image.volumes) = (Some(received.platform), received.volumes);
        (image.blobs, image.size_bytes) = (received.blobs, received.size);
        let id = self
            .control
            .record_image(Arc::clone(&self.user), image)
            .await?;
        let message = Some(Message::Pushed(self.await_copies(&id).await?));
        Ok(PushResponse { message })
    }

    /// Returns another node for each blob of `images`.
    fn blobs_elsewhere<'a>(
        &self,
        state: &State,
        images: impl Iterator<Item = &'a Arc<ClusterImage>>,
    ) -> BTreeMap<String, Source> {
        let mut sources = BTreeMap::new();
        for image in images {
            let nodes = image.holders().filter(|id| **id != *self.node_id);
            let mut nodes = nodes.filter_map(|id| state.node(id));
            if let Some(node) = nodes.find(|node| reach::is_reachable(node)) {
                let source = Source {
                    node_id: node.id.clone(),
                    image: image.reference(),
                    wait: false,
                };
                sources.extend(
                    image
                        .blobs
                        .iter()
                        .map(|blob| (blob.clone(), source.clone())),
                );
            }
        }
        sources
    }

    /// Waits until the image is on enough nodes, or no further node can take it.
    async fn await_copies(&mut self, id: &str) -> Result<PushedImage, Status> {
        let (deadline, mut announced) = (Instant::now() + IMAGE_COPY_TIMEOUT, BTreeSet::new());
        loop {
            self.changed.mark_unchanged();
            let state = self.store.state();
            let removed = || Status::aborted("the image was removed during the push");
            let mut image = ClusterImage::clone(state.image(id).ok_or_else(removed)?);
            // Include the nodes that the leader is about to choose.
            reconciler::place(&state, &mut image);
            let pending = image
                .copies
                .iter()
                .filter(|(_, it)| !it.stored && it.error.is_empty());
            let pending = pending.filter_map(|(id, _)| state.node(id));
            let pending: Vec<_> = pending.filter(|node| reach::is_reachable(node)).collect();
            let is_safe = reconciler::reachable_copies(&state, &image) >= COPIES;
            if is_safe || pending.is_empty() || deadline <= Instant::now() {
                return outcome(&state, &image);
            }
            for node in pending {
                if node.id != *self.node_id && announced.insert(node.id.clone()) {
                    let message = Some(Message::CopyingTo(node.hostname().to_owned()));
                    let _ = self.responses.send(Ok(PushResponse { message })).await;
                }
            }
            if let Ok(Err(_)) = timeout_at(deadline, self.changed.changed()).await {
                return Err(Status::unavailable("the manager is stopping"));
            }
        }
    }
}

/// Stores an image that a manager forwards to this node.
pub async fn receive(
    images: &dyn SharedImages,
    mut requests: Streaming<PushRequest>,
    responses: Responses,
) -> Result<PushResponse, Status> {
    let head = read_head(&mut requests).await?;
    let reference = describe(&head)?.reference();
    let manager = Arc::new(Client::new(head.manifest, requests, responses));
    let _hold = images.hold().await;
    images.receive(&reference, manager, None).await?;
    Ok(PushResponse::default())
}

async fn read_head(requests: &mut Streaming<PushRequest>) -> Result<PushHead, Status> {
    let first = timeout(HEAD_TIMEOUT, requests.message()).await;
    let first = first.unwrap_or(Ok(None))?.and_then(|it| it.message);
    let Some(push_request::Message::Head(head)) = first else {
        return Err(Status::invalid_argument("a push must begin with its head"));
    };
    Ok(head)
}

fn describe(head: &PushHead) -> Result<ClusterImage, Status> {
    let name = ImageRef::parse(&head.name).map_err(|_| {
        let name = String::from_iter(head.name.chars().take(255));
        Status::invalid_argument(format!(
            "invalid image name {name:?}: expected NAME[:TAG], with the name in lower case"
        ))
    })?;
    if name.digest().is_some() {
        return Err(Status::invalid_argument(
            "push the image under a tag, not a digest",
        ));
    }
    Ok(ClusterImage {
        name: name.whole(),
        digest: digest_of(&head.manifest),
        labels: head.labels.clone(),
        ..ClusterImage::default()
    })
}

fn outcome(state: &State, image: &ClusterImage) -> Result<PushedImage, Status> {
    let host = |id: &str| state.hostname_of(id).to_owned();
    let nodes: Vec<String> = image.holders().map(host).collect();
    let failed = image.copies.iter().filter(|(_, it)| !it.error.is_empty());
    let mut warnings: Vec<String> = failed
        .map(|(id, copy)| format!("{} cannot store the image: {}", host(id), copy.error))
        .collect();
    if nodes.len() < COPIES && state.nodes().nth(1).is_some() {
        warnings.push("the image has no second copy yet: see `swarm status`".to_owned());
    }
    if image.copies.values().all(|copy| !copy.error.is_empty()) {
        return Err(Status::unavailable(warnings.join("; ")));
    }
    Ok(PushedImage {
        image: format!("{}@{}", image.short_name(), image.digest),
        platform: image.platform.clone(),
        nodes,
        warnings,
    })
}
