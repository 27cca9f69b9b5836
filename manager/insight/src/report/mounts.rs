//! Findings about mounts that endanger data: concurrent writers, and data that stays behind.

use std::collections::BTreeSet;

use swarm_manager::volumes::{data_rule, hostnames, rivals};
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;
use super::objects;

pub(super) fn check(state: &State, found: &mut Findings) {
    let mut pairs = BTreeSet::new();
    for service in state.services() {
        if let Some(rival) = rivals::find(state, service)
            && pairs.insert(BTreeSet::from([&service.id, &rival.service.id]))
        {
            let finding = found.add(
                Code::TwoWriters,
                objects::service(service),
                rival.text,
                rival.remedy,
            );
            found[finding].affects(objects::service(rival.service));
        }
        for (text, advice) in hostnames::unused(state, service) {
            found.add(
                Code::HostnameChanged,
                objects::service(service),
                text,
                advice,
            );
        }
        if let Some(risk) = data_rule::unkept_volumes(state, service) {
            let subject = objects::service(service);
            found.add(Code::VolumeNotKept, subject, risk.text, risk.remedy);
        }
    }
}
