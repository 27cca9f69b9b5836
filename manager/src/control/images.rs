//! Requests for the images that are stored in the cluster: record, adopt, list and remove.

use std::sync::Arc;

use swarm_identity::{Principal, principal_of};
use swarm_proto::actions::{create, remove, update};
use swarm_proto::id::random_id;
use swarm_proto::image::ImageRef;
use swarm_proto::time::timestamp;
use swarm_proto::v1::cluster_images_server::{ClusterImages, ClusterImagesServer};
use swarm_proto::v1::{
    AdoptImageRequest, AdoptImageResponse, ClusterImage, ListImagesRequest, ListImagesResponse,
    ObjectKind, RemoveImageRequest, RemoveImageResponse, object,
};
use swarm_proto::validate::text;
use swarm_store::State;
use tonic::{Request, Response, Status};

use super::{Control, bounded, error};
use crate::images::{self, reconciler, reported};

/// Maximum number of images in a cluster.
const IMAGES_MAX: usize = 5000;

impl Control {
    /// Returns the gRPC service that lists and removes the cluster's images.
    pub(crate) fn cluster_images(&self) -> ClusterImagesServer<Self> {
        ClusterImagesServer::new(self.clone())
    }

    /// Checks that `image` could be recorded, before its content is sent. Returns the current state.
    ///
    /// # Errors
    /// Fails without a quorum or if a limit is exceeded.
    pub async fn admit_image(&self, image: &ClusterImage) -> Result<Arc<State>, Status> {
        text::labels("label", &image.labels).map_err(error::invalid)?;
        let state = self.state().await?;
        if state.images().count() >= IMAGES_MAX {
            return Err(Status::resource_exhausted(format!(
                "a cluster can store at most {IMAGES_MAX} images: remove some with `swarm image rm`"
            )));
        }
        Ok(state)
    }

    /// Records that `user` has pushed `image`, whose content is on this node. Returns the record's ID.
    ///
    /// # Errors
    /// Fails if the write does.
    pub async fn record_image(
        &self,
        user: Arc<Principal>,
        image: ClusterImage,
    ) -> Result<String, Status> {
        self.record_image_on(&self.node_id, user, image).await
    }

    /// Returns the record `id`, to restore the content with this digest.
    ///
    /// # Errors
    /// Fails without a quorum, or if no such record has that digest.
    pub async fn recorded_image(&self, id: &str, digest: &str) -> Result<ClusterImage, Status> {
        let image = recorded(&*self.state().await?, id)?;
        if image.digest != digest {
            return Err(Status::invalid_argument(format!(
                "the archive has the image {digest}, not {}",
                image.short_reference()
            )));
        }
        Ok(image)
    }

    /// Records that `user` has restored the content of the image `id` on this node.
    ///
    /// # Errors
    /// Fails if the record was removed, or if the write fails.
    pub async fn record_copy(&self, user: Arc<Principal>, id: &str) -> Result<(), Status> {
        let control = Self {
            principal: Some(user),
            ..self.clone()
        };
        let decide = |state: &State| {
            let mut image = recorded(state, id)?;
            reconciler::add_copy(state, &mut image, &self.node_id);
            Ok((vec![vec![update(image)]], ()))
        };
        control.write_decided(|| async {}, decide).await
    }

    async fn record_image_on(
        &self,
        node_id: &str,
        user: Arc<Principal>,
        mut image: ClusterImage,
    ) -> Result<String, Status> {
        image.pushed_by = Some(user.rights.clone());
        image.pusher.clone_from(&user.author.name);
        image.pushed_at = Some(timestamp((self.clock)()));
        let control = Self {
            principal: Some(user),
            ..self.clone()
        };
        let decide = |state: &State| {
            let old = state.images().find(|old| {
                (&old.name, &old.digest, &old.labels, &old.pushed_by)
                    == (&image.name, &image.digest, &image.labels, &image.pushed_by)
            });
            let mut new = ClusterImage {
                id: old.map_or_else(random_id, |old| old.id.clone()),
                meta: old.and_then(|old| old.meta),
                copies: old.map_or(&image.copies, |old| &old.copies).clone(),
                push_index: state.index(),
                ..image.clone()
            };
            reconciler::add_copy(state, &mut new, node_id);
            let (id, new) = (new.id.clone(), object::Object::ClusterImage(new));
            let action = if old.is_some() {
                update(new)
            } else {
                create(new)
            };
            Ok((vec![vec![action]], id))
        };
        control.write_decided(|| async {}, decide).await
    }
}

fn recorded(state: &State, id: &str) -> Result<ClusterImage, Status> {
    let image = state.image(id).map(|image| ClusterImage::clone(image));
    image.ok_or_else(|| {
        Status::not_found("the cluster has no record of the image: use `swarm image push`")
    })
}

impl ClusterImages for Control {
    async fn adopt_image(
        &self,
        request: Request<AdoptImageRequest>,
    ) -> Result<Response<AdoptImageResponse>, Status> {
        let user = principal_of(&request);
        let AdoptImageRequest { image, node_id } = request.into_inner();
        let given = image.unwrap_or_default();
        let mut image = reported::record(&given.name, &given)
            .map_err(|why| Status::invalid_argument(format!("cannot adopt the image: {why}")))?;
        image.labels = given.labels;
        image.labels.extend(user.rights.labels.clone());
        let state = self.admit_image(&image).await?;
        let node = state.node(&node_id);
        if !node.is_some_and(|node| crate::images::reach::is_reachable(node)) {
            return Err(Status::failed_precondition(format!(
                "cannot adopt {}: its node is not a ready member of the cluster; see `swarm node ls`",
                image.short_name()
            )));
        }
        self.record_image_on(&node_id, user, image).await?;
        Ok(Response::new(AdoptImageResponse {}))
    }

    async fn list_images(
        &self,
        request: Request<ListImagesRequest>,
    ) -> Result<Response<ListImagesResponse>, Status> {
        let state = self.seen_by(&request).state().await?;
        let shown = state.images().map(|image| ClusterImage {
            blobs: Vec::new(),
            ..ClusterImage::clone(image)
        });
        let mut images: Vec<ClusterImage> = shown.collect();
        images.sort_by_key(|image| std::cmp::Reverse(image.push_index));
        bounded(ListImagesResponse { images }).map(Response::new)
    }

    async fn remove_image(
        &self,
        request: Request<RemoveImageRequest>,
    ) -> Result<Response<RemoveImageResponse>, Status> {
        let control = self.changed_by(&request);
        let name = &request.get_ref().image;
        let named = ImageRef::parse(name).ok();
        // `image ls` shows the first digits of a digest.
        let digits = name
            .rsplit(['@', ':'])
            .next()
            .filter(|it| it.len() >= 12 && (*it == name || name.contains('@')));
        let is_meant = |image: &ClusterImage| {
            let hex = image.digest.trim_start_matches("sha256:");
            named.as_ref().is_some_and(|named| image.is_named(named))
                || digits.is_some_and(|digits| hex.starts_with(digits))
        };
        let is_kept_otherwise = |state: &State, image: &ClusterImage| {
            let mut others = state
                .images()
                .filter(|it| it.digest == image.digest && !is_meant(it));
            others.any(|it| it.holders().count() >= image.holders().count().max(1))
        };
        let (state, rights) = (control.state().await?, control.rights());
        let found = state
            .images()
            .filter(|it| is_meant(it) && rights.cover(&it.labels));
        let (users, mut actions, mut removed) = (images::users(&state), Vec::new(), Vec::new());
        for image in found {
            let reference = image.short_reference();
            if let Some(user) = users.get(image.digest.as_str())
                && !is_kept_otherwise(&state, image)
                && !images::is_lost_and_idle(&state, image)
            {
                let user = if rights.are_limited() {
                    "a service"
                } else {
                    user
                };
                return Err(Status::failed_precondition(format!(
                    "{reference} is the current or an earlier image of {user}; it is removed by itself once nothing names it"
                )));
            }
            actions.push(remove(ObjectKind::ClusterImage, &image.id, 0));
            removed.push(reference);
        }
        if actions.is_empty() {
            return Err(Status::not_found(format!(
                "the cluster stores no image {name}: see `swarm image ls`"
            )));
        }
        control.write(actions).await?;
        Ok(Response::new(RemoveImageResponse { removed }))
    }
}
