//! `swarm volume owners` and `swarm volume assign`, which show and set who may mount this node's
//! volumes. An owner is identified by an access scope: the labels that limit a user's access. These
//! endpoints are not part of Docker's API.

use std::collections::BTreeMap;

use swarm_docker_api::engine::volume::{VolumeAssignment, VolumeOwners};
use swarm_proto::v1::{VolumeAccess, VolumeOwner, VolumeOwnership};

use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, done, ok};

/// Maximum number of owners per volume, and maximum bytes of labels per owner. The labels that
/// limit a user's access in a client certificate always fit these limits.
const OWNERS_MAX: usize = 32;
const LABEL_BYTES_MAX: usize = 512;

/// `swarm volume owners`
pub async fn list(req: ApiRequest) -> ApiResult {
    let volumes = req.api.require_containers()?.volumes();
    let owners = volumes.iter().map(|view| VolumeOwners::from(&view.volume));
    ok(&owners.collect::<Vec<_>>())
}

/// `swarm volume assign`
pub async fn assign(mut req: ApiRequest) -> ApiResult {
    let given: VolumeAssignment = req.json().await?;
    let ownership = ownership(given.owners)?;
    let handle = req.api.require_containers()?;
    handle
        .assign_volume(req.variable("name"), ownership)
        .await?;
    done()
}

fn ownership(owners: Vec<BTreeMap<String, String>>) -> Result<VolumeOwnership, ApiError> {
    let is_valid = |labels: &BTreeMap<String, String>| {
        let bytes = labels.iter().map(|(key, value)| key.len() + value.len());
        !labels.contains_key("") && bytes.sum::<usize>() <= LABEL_BYTES_MAX
    };
    if owners.len() > OWNERS_MAX || !owners.iter().all(is_valid) {
        return Err(ApiError::bad_request(format!(
            "invalid owners: expected at most {OWNERS_MAX} owners, each with non-empty label keys and at most {LABEL_BYTES_MAX} bytes of labels"
        )));
    }
    let access = if owners.is_empty() {
        VolumeAccess::Admins
    } else {
        VolumeAccess::Assigned
    };
    let owners = owners.into_iter().map(|labels| VolumeOwner {
        service_id: String::new(),
        labels,
    });
    Ok(VolumeOwnership {
        access: access.into(),
        owners: owners.collect(),
    })
}
