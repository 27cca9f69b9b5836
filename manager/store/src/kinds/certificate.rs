//! Store logic for the ACME certificates of host names.

use std::sync::Arc;

use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{Certificate, ObjectKind, Rejection};

use crate::draft::{Draft, Kind};
use crate::rejection::reject;
use crate::state::State;

impl Kind for Certificate {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        if self.host.is_empty() || draft.state.certificate_of(&self.host).is_some() {
            let message = format!(
                "the host name {:?} is empty or has a certificate",
                self.host
            );
            return Err(reject(Code::NameTaken, message));
        }
        self.meta = draft.created_meta();
        draft.put(self);
        Ok(())
    }

    fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        self.host.clone_from(&old.host);
        self.meta = draft.updated_meta(&old.meta);
        draft.put(self);
        Ok(())
    }

    fn unique_name(&self) -> Option<&str> {
        Some(&self.host)
    }
}

impl State {
    /// Returns the ACME certificate of a host name.
    #[must_use]
    pub fn certificate_of(&self, host: &str) -> Option<&Arc<Certificate>> {
        let id = self.id_of(ObjectKind::Certificate, host)?;
        self.objects.certificates.get(id)
    }

    /// Returns all ACME certificates in ID order.
    pub fn certificates(&self) -> impl Iterator<Item = &Arc<Certificate>> {
        self.objects.certificates.values()
    }
}
