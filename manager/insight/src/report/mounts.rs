//! Findings about mounts that endanger data: concurrent writers, and data that stays behind.

use std::collections::BTreeSet;

use swarm_manager::volumes::{directories, hostnames, overlap, rivals};
use swarm_proto::v1::{Service, Severity, Task};
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;
use super::objects;

pub(super) fn check(state: &State, found: &mut Findings) {
    let mut pairs = BTreeSet::new();
    for service in state.services() {
        if let Some(text) = overlap::unprotected(state, service) {
            found.add(
                Code::WritersOverlap,
                objects::service(service),
                text,
                overlap::CHOICE,
            );
        }
        if let Some(rival) = rivals::find(state, service, |_| None)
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
        left_behind(state, service, found);
    }
}

fn left_behind(state: &State, service: &Service, found: &mut Findings) {
    let Some(text) = directories::left_behind(state, service, &[]) else {
        return;
    };
    let finding = found.add(
        Code::BindLeftBehind,
        objects::service(service),
        text,
        directories::REMEDY,
    );
    let has_database = |task: &Task| match task.mount_facts() {
        Some(facts) => task.written_mounts().any(|it| facts.ties(it)),
        None => task.bound_volume().is_some(),
    };
    if state
        .tasks_of_service(&service.id)
        .any(|it| has_database(it))
    {
        found[finding].raise(Severity::Warning);
    }
}
