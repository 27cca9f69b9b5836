//! Users' client certificates for Docker's API over TLS.
//!
//! The cluster stores a list of valid certificates instead of a revocation list, so a node that has
//! not received the list rejects every client.

use std::time::{Duration, SystemTime};

use swarm_proto::ClusterId;
use swarm_proto::actions::update;
use swarm_proto::defaults::NODE_CERT_LIFE_MIN;
use swarm_proto::time::{span, timestamp};
use swarm_proto::v1::{
    ClientCertificate, Cluster, CreateClientCertificateRequest, CreateClientCertificateResponse,
    RevokeClientCertificateRequest, RevokeClientCertificateResponse, Rights,
};
use tonic::Status;

use super::{Control, cluster, error, validate};
use crate::ca::root_of;

/// Default lifetime of a certificate.
const LIFE: Duration = Duration::from_secs(365 * 24 * 3600);
const LIFE_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Maximum number of certificates per cluster. Every node receives the whole list.
const CERTIFICATES_MAX: usize = 1000;
const NAME_MAX: usize = 64;

/// Validates the user name of a certificate.
fn check_name(name: &str) -> Result<(), Status> {
    let taken = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    let begins = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if begins && name.len() <= NAME_MAX && name.chars().all(taken) {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "invalid name {name:?}: it must have 1 to {NAME_MAX} letters, digits, '-', '_', '.' or '@', and begin with a letter or digit"
    )))
}

impl Control {
    pub(super) async fn create_client_certificate(
        &self,
        request: CreateClientCertificateRequest,
    ) -> Result<CreateClientCertificateResponse, Status> {
        let name = request.name;
        check_name(&name)?;
        let rights = request.rights.filter(|rights| *rights != Rights::default());
        rights
            .iter()
            .try_for_each(validate::rights)
            .map_err(error::invalid)?;
        let life = span(request.expiry.as_ref(), LIFE);
        if !(NODE_CERT_LIFE_MIN..=LIFE_MAX).contains(&life) {
            return Err(Status::invalid_argument(
                "invalid expiry: it must be from one hour to ten years (87600h)",
            ));
        }
        let state = self.state().await?;
        let old = cluster::of(&state)?;
        let now = (self.clock)();
        let mut new = Cluster::clone(old);
        // Drop expired certificates, which are rejected anyway.
        new.client_certificates.retain(|known| {
            let end = known.expires_at.unwrap_or_default().seconds;
            u64::try_from(end).is_ok_and(|end| end > now.as_secs())
        });
        if new
            .client_certificates
            .iter()
            .any(|known| known.name == name)
        {
            return Err(Status::already_exists(format!(
                "a certificate for {name} already exists: revoke it first, or choose another name"
            )));
        }
        if new.client_certificates.len() >= CERTIFICATES_MAX {
            return Err(Status::resource_exhausted(format!(
                "the limit of {CERTIFICATES_MAX} client certificates is reached: revoke an unused one"
            )));
        }
        let root = root_of(old)?;
        let made = root
            .client(
                &name,
                &ClusterId::from(&old.id),
                life,
                SystemTime::UNIX_EPOCH + now,
            )
            .map_err(|error| Status::internal(error.to_string()))?;
        let certificate = ClientCertificate {
            name: name.clone(),
            fingerprint: made.fingerprint.to_vec().into(),
            created_at: Some(timestamp(now)),
            expires_at: Some(timestamp(now + life)),
            rights,
        };
        new.client_certificates.push(certificate.clone());
        self.write(vec![update(new)]).await?;
        tracing::info!(name, "a certificate for Docker's API was issued");
        Ok(CreateClientCertificateResponse {
            certificate: Some(certificate),
            ca_pem: root.cert_pem().to_owned().into(),
            cert_pem: made.cert_pem.into(),
            key_pem: made.key_pem.as_bytes().to_vec().into(),
        })
    }

    pub(super) async fn revoke_client_certificate(
        &self,
        request: RevokeClientCertificateRequest,
    ) -> Result<RevokeClientCertificateResponse, Status> {
        let state = self.state().await?;
        let mut new = Cluster::clone(cluster::of(&state)?);
        let known = new.client_certificates.len();
        new.client_certificates
            .retain(|known| known.name != request.name);
        if new.client_certificates.len() == known {
            return Err(Status::not_found(format!(
                "there is no certificate for {}: `swarm cert ls` lists them",
                request.name
            )));
        }
        self.write(vec![update(new)]).await?;
        tracing::info!(
            name = request.name,
            "a certificate for Docker's API was revoked"
        );
        Ok(RevokeClientCertificateResponse {})
    }
}

#[cfg(test)]
mod tests {
    use swarm_store::Consensus as _;
    use tonic::Code;

    use super::super::testing::Fixture;
    use super::*;

    fn of(name: &str) -> CreateClientCertificateRequest {
        CreateClientCertificateRequest {
            name: name.to_owned(),
            expiry: None,
            rights: None,
        }
    }

    #[tokio::test]
    async fn a_certificate_is_listed_until_it_is_revoked() {
        let fixture = Fixture::new();
        let control = &fixture.control;
        let made = control
            .create_client_certificate(of("alice"))
            .await
            .unwrap();
        assert!(made.key_pem.starts_with(b"-----BEGIN PRIVATE KEY"));
        let listed = control.get_cluster().await.unwrap().client_certificates;
        assert_eq!(listed, [made.certificate.unwrap()]);
        let again = control.create_client_certificate(of("alice")).await;
        assert_eq!(again.unwrap_err().code(), Code::AlreadyExists);
        // The cluster does not store the private key.
        let state = fixture.consensus.store().state();
        let kept = format!("{:?}", state.cluster().unwrap().client_certificates);
        assert!(!kept.contains("PRIVATE"));
        let revoke = || RevokeClientCertificateRequest {
            name: "alice".to_owned(),
        };
        control.revoke_client_certificate(revoke()).await.unwrap();
        let listed = control.get_cluster().await.unwrap().client_certificates;
        assert!(listed.is_empty());
        let gone = control.revoke_client_certificate(revoke()).await;
        assert_eq!(gone.unwrap_err().code(), Code::NotFound);
    }

    #[tokio::test]
    async fn invalid_names_and_lifetimes_are_rejected() {
        let fixture = Fixture::new();
        for name in ["", "a b", "../x", "-a", &"a".repeat(65)] {
            let refused = fixture.control.create_client_certificate(of(name)).await;
            assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument, "{name}");
        }
        let short = CreateClientCertificateRequest {
            expiry: Some(prost_types::Duration {
                seconds: 60,
                nanos: 0,
            }),
            ..of("bob")
        };
        let refused = fixture.control.create_client_certificate(short).await;
        assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);
    }
}
