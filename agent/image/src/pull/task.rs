//! Gets the image for a task: applies the pull policy, and falls back to the node's own image.

use std::sync::Arc;

use swarm_proto::image::ImageRef;
use swarm_proto::v1::{Cause, ContainerSpec, PullPolicy, RegistryAuth};

use super::local::{LocalImages, Reusable};
use super::peers::{BlobSource, Peers};
use super::remote::Pull;
use super::{Failure, Puller};
use crate::access::{Verdict, fingerprint};
use crate::digest::parse_digest;
use crate::error::{ImageError, blocking};
use crate::platform::Platforms;
use crate::progress::ProgressSender;
use crate::reference::parse;
use crate::registry::Patience;
use crate::store::ImageRecord;

/// The explanation for refusing the node's image to a restricted task.
const NO_RIGHT: &str = "the node has this image, but a user with limits may use it only with access to its registry: \
     deploy with --with-registry-auth, or ask an admin to deploy the service or to push the image to a registry that you can read";

/// When a task's image is pulled, and whether the task may use any image on the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PullRules {
    /// When to ask the registry.
    pub policy: PullPolicy,
    /// Whether the task may use only images that its credentials give access to.
    pub restricted: bool,
    /// Whether the image was pushed to the cluster. The other rules then do not apply.
    pub in_cluster: bool,
    /// Whether the cluster keeps the image for the task's service, which has proven its right to it.
    pub kept: bool,
}

impl From<&ContainerSpec> for PullRules {
    fn from(spec: &ContainerSpec) -> Self {
        Self {
            policy: spec.pull_policy(),
            restricted: spec.image_restricted,
            in_cluster: spec.image_in_cluster,
            kept: false,
        }
    }
}

/// What tasks must have in common to share one pull.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct SharedPull {
    reference: String,
    credentials: Option<String>,
    restricted: bool,
    patience: Patience,
}

/// The image that a task needs, and how it may be obtained.
struct Wanted<'a> {
    image: &'a str,
    reference: &'a ImageRef,
    auth: Option<&'a RegistryAuth>,
    rules: PullRules,
    peers: Option<Arc<dyn BlobSource>>,
}

impl Puller {
    /// Makes the image available for a task, and returns its record.
    pub async fn pull_for_task(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        rules: PullRules,
        peers: Option<Arc<dyn BlobSource>>,
    ) -> Result<ImageRecord, ImageError> {
        if parse_digest(image).is_some() {
            return self.find_by_id(image, auth, rules).await;
        }
        let reference = parse(image)?;
        let local = self.local_image(&reference).await?;
        if rules.in_cluster {
            return match &local {
                Some(record) => self.adopt(&reference, record).await,
                None => Box::pin(self.receive(image, peers, None)).await,
            };
        }
        if rules.kept && rules.policy != PullPolicy::Always {
            if let Some(record) = &local {
                return self.adopt(&reference, record).await;
            }
            match Box::pin(self.receive(image, peers.clone(), None)).await {
                Ok(record) => return Ok(record),
                Err(error) => {
                    tracing::info!(image, %error, "no node has the image; asking its registry")
                }
            }
        }
        let wanted = Wanted {
            image,
            reference: &reference,
            auth,
            rules,
            peers,
        };
        self.get_by_policy(wanted, local).await
    }

    /// Pulls an image or uses the `local` one, as the pull policy and the task's rights allow.
    async fn get_by_policy(
        &self,
        wanted: Wanted<'_>,
        local: Option<ImageRecord>,
    ) -> Result<ImageRecord, ImageError> {
        let Wanted {
            image,
            reference,
            auth,
            rules,
            ..
        } = wanted;
        // The rights of a restricted task can come from any record of the same image.
        let restricted_to = if rules.restricted {
            Some(self.local_images(reference).await?)
        } else {
            None
        };
        let usable = |verdict| match &restricted_to {
            Some(images) => images.accessible(auth, verdict),
            None => local.as_ref(),
        };
        let prefers_local = match rules.policy {
            PullPolicy::Always => false,
            PullPolicy::Unspecified => reference.digest().is_some(),
            PullPolicy::Missing | PullPolicy::Never => true,
        };
        if prefers_local && let Some(record) = usable(None) {
            return self.adopt(reference, record).await;
        }
        if rules.policy == PullPolicy::Never {
            return Err(ImageError::Invalid(match &local {
                Some(_) => format!("cannot use {image} with the pull policy \"never\": {NO_RIGHT}"),
                None => format!(
                    "No such image: {image}: the pull policy is \"never\"; load or pull the image on this node, or change the policy"
                ),
            }));
        }
        let may_fall_back = rules.policy != PullPolicy::Always;
        let reusable = match &restricted_to {
            Some(images) => Reusable::of(&self.store, images.visible(auth)).await?,
            None => Reusable::All,
        };
        // While the registry is down, a pinned image can still come from a node that runs it.
        let has_peers =
            may_fall_back && local.is_none() && !rules.restricted && reference.digest().is_some();
        let has_own = may_fall_back && usable(Some(Verdict::Undecided)).is_some();
        let patience = match (has_own, has_peers) {
            (true, _) => Patience::None,
            (false, true) => Patience::Later,
            (false, false) => Patience::Outage,
        };
        let mut result = self.pull_shared(&wanted, &reusable, patience).await;
        if has_peers
            && result
                .as_ref()
                .is_err_and(|it| it.verdict == Verdict::Undecided)
        {
            if let Ok(record) = Box::pin(self.receive(image, wanted.peers.clone(), None)).await {
                return Ok(record);
            }
            result = self.pull_shared(&wanted, &reusable, Patience::Outage).await;
        }
        let Failure { error, verdict } = match result {
            Ok(record) => return Ok(record),
            Err(failure) => failure,
        };
        if !may_fall_back || local.is_none() {
            return Err(error);
        }
        let Some(record) = usable(Some(verdict)) else {
            return Err(refusal(image, error));
        };
        tracing::warn!(image, %error, "the pull failed; using the node's own image");
        self.adopt(reference, record).await
    }

    /// Pulls an image from its registry, or joins an equal pull that is in progress.
    async fn pull_shared(
        &self,
        wanted: &Wanted<'_>,
        reusable: &Reusable,
        patience: Patience,
    ) -> Result<ImageRecord, Failure> {
        let Wanted {
            image,
            reference,
            auth,
            rules,
            ref peers,
        } = *wanted;
        let shared = SharedPull {
            reference: reference.whole(),
            credentials: auth.map(|auth| fingerprint("", auth)),
            restricted: rules.restricted,
            patience,
        };
        let pull = async {
            let pull = Pull {
                image,
                reference,
                credentials: &self.credentials(reference, auth).await,
                progress: &ProgressSender::default(),
                machine: Platforms::this(),
                patience,
                peers: &Peers::new(peers.clone(), false),
                reusable,
            };
            self.pull(pull).await
        };
        self.pulls.share(shared, Box::pin(pull)).await
    }

    /// Returns the node's image with this ID. As in Docker, an ID is never pulled.
    async fn find_by_id(
        &self,
        id: &str,
        auth: Option<&RegistryAuth>,
        rules: PullRules,
    ) -> Result<ImageRecord, ImageError> {
        let (store, image) = (self.store.clone(), id.to_owned());
        let local = blocking(move || LocalImages::with_id(&store, &image)).await?;
        let Some(record) = local.any() else {
            let image = id.to_owned();
            return Err(ImageError::NoSuchImage { image });
        };
        if rules.restricted && local.accessible(auth, None).is_none() {
            return Err(ImageError::Invalid(format!("cannot use {id}: {NO_RIGHT}")));
        }
        Ok(record.clone())
    }

    /// Stores a local image under `reference` too, because container creation and garbage
    /// collection look up a task's image by its reference.
    pub(super) async fn adopt(
        &self,
        reference: &ImageRef,
        record: &ImageRecord,
    ) -> Result<ImageRecord, ImageError> {
        let (store, mut record, whole) = (self.store.clone(), record.clone(), reference.whole());
        if record.reference == whole {
            return Ok(record);
        }
        (record.reference, record.kept) = (whole, false);
        if let Some(pin) = reference.digest()
            && !record.digests.iter().any(|digest| digest == pin)
        {
            record.digests.push(pin.to_owned());
        }
        blocking(move || store.put_record(&record).map(|()| record)).await
    }
}

/// Adds to the error of a pull why the node's own image was not used.
fn refusal(image: &str, error: ImageError) -> ImageError {
    let (reason, cause) = match error {
        ImageError::Pull { reason, cause, .. } => (reason, cause),
        other => (other.to_string(), Cause::Other),
    };
    ImageError::Pull {
        image: image.to_owned(),
        reason: format!("{reason}; {NO_RIGHT}"),
        cause,
    }
}
