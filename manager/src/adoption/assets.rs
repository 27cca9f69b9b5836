//! Recovers the certificates of routes from the nodes' proxies, and the records of pushed images
//! from the nodes that run them.

use std::collections::BTreeMap;

use swarm_identity::host_certificate;
use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::id::random_id;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::object::Object as Kind;
use swarm_proto::v1::{
    Annotations, Certificate, ClusterImage, FileSpec, ImageCopy, PersonRole, Rights, Secret,
    Service, TaskSpec,
};

use super::vote::{dispute, tally};
use super::{Adoption, Source};
use crate::certificates::{hosts, reconciler, secret_named};
use crate::images::reported;

/// The tag of an image that its service names only by its digest.
const UNKNOWN_TAG: &str = "recovered";

impl Adoption {
    /// Stores the certificate that most nodes serve for each routed host name: in its secret, or else
    /// as one that was ordered.
    pub(super) fn certificates(&mut self, sources: &[Source<'_>]) {
        let state = self.state.clone();
        let mut absent = Vec::new();
        for (name, host) in hosts(&state) {
            if host
                .secret
                .is_some_and(|secret| secret_named(&self.state, secret).is_some())
            {
                continue;
            }
            let claims = sources.iter().filter_map(|source| {
                let served = source.held.certificates.iter().find(|it| it.host == name)?;
                let leaf = host_certificate::check(&served.pem, name).ok()?;
                Some((source.name.as_str(), (&served.pem[..], leaf)))
            });
            let variants = tally(claims, PartialEq::eq);
            let subject = format!("certificate of {name}");
            self.disagreements
                .extend(dispute(&subject, &variants, |_| "the one".to_owned()));
            let Some(chosen) = variants.first() else {
                absent.push((name, host.secret));
                continue;
            };
            let (pem, leaf) = chosen.items[0].clone();
            let object = match host.secret {
                Some(secret) => Kind::Secret(tls_secret(secret, pem, host.service)),
                None => Kind::Certificate(Certificate {
                    id: random_id(),
                    meta: host.service.meta,
                    host: name.to_owned(),
                    // It has no directory, so it is replaced as soon as an admin names one.
                    issued: Some(reconciler::stored(pem, &leaf)),
                    ..Certificate::default()
                }),
            };
            self.take(host.secret.unwrap_or(name), &chosen.holders(), object);
        }
        for (name, secret) in absent {
            let remedy = match secret {
                Some(secret) if secret_named(&self.state, secret).is_some() => continue,
                Some(secret) => format!("create the secret {secret} again"),
                None => "it is ordered once you have named the CA".to_owned(),
            };
            self.lost.insert(format!(
                "certificate of {name}: no node serves it; {remedy}"
            ));
        }
    }

    /// Records the pushed images of the adopted tasks, on the nodes that have them.
    ///
    /// Who pushed an image is unknown, so it counts as a deployer's: its service keeps it, but its tag
    /// does not resolve for an admin. If a user with limits chose it, it has the service's labels.
    pub(super) fn images(&mut self, sources: &[Source<'_>]) {
        let state = self.state.clone();
        let mut records = BTreeMap::new();
        for task in state.tasks() {
            let Some(service) = state.service(&task.service_id) else {
                continue;
            };
            for (image, is_restricted) in task.spec.as_deref().into_iter().flat_map(pushed_images) {
                let labels = is_restricted.then(|| service.labels().clone());
                let version = task.spec_version.unwrap_or_default().index;
                let key = (image, labels.unwrap_or_default());
                let (_, newest) = records.entry(key).or_insert((service, version));
                *newest = version.max(*newest);
            }
        }
        for ((image, labels), (service, push_index)) in records {
            let Some((name, digest)) = name_and_digest(image) else {
                continue;
            };
            let claims = sources.iter().filter_map(|source| {
                let found = source.held.images.iter().find(|it| it.digest == digest)?;
                let record = reported::record(&name, found).ok()?;
                Some((source.name.as_str(), (record, &source.admitted.id)))
            });
            let variants = tally(claims, |a, b| a.0 == b.0);
            let Some(chosen) = variants.first() else {
                let service = service.name();
                self.lost.insert(format!(
                    "image {image}: no node has all of it; push it again for service {service}"
                ));
                continue;
            };
            // Each node confirms its copy once it has a session.
            let copies = chosen
                .items
                .iter()
                .map(|it| (it.1.clone(), ImageCopy::default()));
            let record = ClusterImage {
                id: random_id(),
                meta: service.meta,
                pushed_by: Some(Rights {
                    role: PersonRole::Deploy.into(),
                    labels: labels.clone(),
                }),
                pushed_at: service.revised_at,
                labels,
                copies: copies.collect(),
                push_index,
                ..chosen.items[0].0.clone()
            };
            self.take(&name, &chosen.holders(), Kind::ClusterImage(record));
        }
    }
}

/// Returns the spec's images that are the cluster's, and whether a user with limits chose each.
fn pushed_images(spec: &TaskSpec) -> impl Iterator<Item = (&str, bool)> {
    let own = spec.container.iter().filter(|it| it.image_in_cluster);
    let hooks = spec.pre_start.iter().filter(|it| it.image_in_cluster);
    own.map(|it| (it.image.as_str(), it.image_restricted))
        .chain(hooks.map(|it| (it.image.as_str(), it.image_restricted)))
}

fn name_and_digest(image: &str) -> Option<(String, &str)> {
    let (name, digest) = image.rsplit_once('@')?;
    let name = match ImageRef::parse(image).ok()?.tag() {
        Some(_) => name.to_owned(),
        None => format!("{name}:{UNKNOWN_TAG}"),
    };
    Some((name, digest))
}

/// Builds the secret of a route. It belongs to the service's stack if it has the stack's prefix.
fn tls_secret(name: &str, pem: &[u8], service: &Service) -> Secret {
    let mut labels = service.labels().clone();
    labels.retain(|key, stack| key == STACK_LABEL && name.starts_with(&format!("{stack}_")));
    let name = name.to_owned();
    Secret {
        id: random_id(),
        meta: service.meta,
        spec: Some(FileSpec {
            annotations: Some(Annotations { name, labels }),
            data: pem.to_vec().into(),
            ..FileSpec::default()
        }),
    }
}
