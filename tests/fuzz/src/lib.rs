//! The fuzz targets: one function per parser of external input, which takes bytes and panics if an
//! invariant is violated.
//!
//! A target that needs the internals of a crate lives there (`fuzzing.rs`, behind the `fuzzing`
//! feature). This crate has the others, and the list of all targets. Both `tests/replay.rs` (the
//! corpus and mutations of it, on any toolchain) and libFuzzer (`libfuzzer/`, `run`) use it.

mod archives;
mod backups;
mod compose;
mod scratch;
mod transfer;
mod values;

/// A fuzz target.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Name of the target, of its binary and of its corpus directory.
    pub name: &'static str,
    /// Runs one input, and panics if an invariant is violated.
    pub run: fn(&[u8]),
    /// Generates valid inputs with the current code, so they never go stale.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

macro_rules! targets {
    ($($name:ident: $($run:ident)::+, $($seeds:ident)::+;)*) => {
        /// All fuzz targets.
        pub const TARGETS: &[Target] = &[$(Target { name: stringify!($name), run: run::$name, seeds: seeds::$name },)*];

        /// One function per target, so that a binary links only the target that it uses.
        pub mod run {
            $(#[allow(missing_docs)] pub fn $name(data: &[u8]) { let _ = super::$($run)::+(data); })*
        }

        /// Valid inputs for each target.
        pub mod seeds {
            $(#[allow(missing_docs)] #[must_use] pub fn $name() -> Vec<Vec<u8>> { super::$($seeds)::+() })*
        }
    };
}

use swarm_agent::fuzzing as agent;
use swarm_cli::fuzzing as cli;
use swarm_daemon::fuzzing as daemon;
use swarm_docker::fuzzing as docker;
use swarm_https::fuzzing as https;
use swarm_identity::fuzzing as identity;
use swarm_manager::fuzzing as manager;
use swarm_network::fuzzing as network;
use swarm_proto::image::ImageRef;
use swarm_raft::fuzzing as raft;
use swarm_runtime::fuzzing as runtime;
use swarm_store::fuzzing as store;

targets! {
    assignments: agent::assignments, agent::seeds::assignments;
    backup_archive: archives::backup, archives::backup_seeds;
    backup_file_name: backups::file_name, backups::file_name_seeds;
    backup_manifest: backups::manifest, backups::manifest_seeds;
    certificate: identity::certificate, identity::seeds::certificate;
    certificate_request: identity::certificate_request, identity::seeds::certificate_request;
    compose_file: compose::compose_file, compose::compose_seeds;
    constraint: manager::constraint, manager::seeds::constraint;
    control_requests: control_requests, manager::seeds::control_requests;
    copy_archive: archives::copy, archives::copy_seeds;
    daemon_config: daemon::daemon_config, daemon::seeds::daemon_config;
    dns_answer: network::dns_answer, network::seeds::dns_answer;
    dns_query: network::dns_query, network::seeds::dns_query;
    docker_config: cli::docker_config, cli::seeds::docker_config;
    docker_request: docker_request, docker::seeds::docker_request;
    docker_stream: docker::docker_stream, docker::seeds::docker_stream;
    env_file: compose::env_file, compose::env_seeds;
    flag_value: cli::flag_value, cli::seeds::flag_value;
    host_file: runtime::host_file, runtime::seeds::host_file;
    https_request: https_request, https::seeds;
    image_archive: archives::image, archives::image_seeds;
    image_reference: image_reference, image_references;
    join_token: identity::join_token, identity::seeds::join_token;
    layer: archives::layer, runtime::seeds::layer;
    local_store: agent::local_store, agent::seeds::local_store;
    log_and_exec: runtime::log_and_exec, runtime::seeds::log_and_exec;
    log_record: raft::log_record, raft::seeds::log_record;
    names_frame: network::names_frame, network::seeds::names_frame;
    netlink_reply: network::netlink_reply, network::seeds::netlink_reply;
    network_create: network_create, cli::seeds::network_spec;
    raft_message: raft::raft_message, raft::seeds::raft_message;
    registry_answer: runtime::registry_answer, runtime::seeds::registry_answer;
    s3_address: backups::s3_address, backups::s3_address_seeds;
    sealed: raft::sealed, raft::seeds::sealed;
    service_create: service_create, cli::seeds::service_spec;
    snapshot_file: raft::snapshot_file, raft::seeds::snapshot_file;
    snapshot_state: store::snapshot_state, store::seeds::snapshot_state;
    spec_value: values::spec_value, values::seeds;
    template: cli::template, cli::seeds::template;
    transactions: store::transactions, store::seeds::transactions;
    transfer_receiver: transfer::receiver, transfer::receiver_seeds;
    transfer_sender: transfer::sender, transfer::sender_seeds;
    tunnel_frame: network::tunnel_frame, network::seeds::tunnel_frame;
    tunnel_signal: network::tunnel_signal, network::seeds::tunnel_signal;
    users: runtime::users, runtime::seeds::users;
    websocket: docker::websocket, docker::seeds::websocket;
}

/// Looks up a target by name.
#[must_use]
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}

/// Applies Control API requests, then checks that the agent accepts the resulting assignments.
pub fn control_requests(data: &[u8]) {
    let state = manager::control_requests(data);
    let messages = manager::assignments(&state, agent::NODE);
    if let Err(reason) = agent::accept(messages) {
        panic!("the managers accepted a spec that the agent rejects: {reason}");
    }
}

/// Parses `service create` arguments and passes the spec to the manager's validation.
pub fn service_create(data: &[u8]) {
    if let Some(Ok(spec)) = cli::service_spec(data) {
        let _ = manager::check_service(&spec);
    }
}

/// Decodes a Docker API request and passes any service spec in it to the manager's validation.
pub fn docker_request(data: &[u8]) {
    if let Some(spec) = docker::docker_request(data) {
        let _ = manager::check_service(&spec);
    }
}

/// Sends the bytes of one connection to the HTTPS proxy. Returns how many requests it forwarded.
pub fn https_request(data: &[u8]) -> usize {
    thread_local! {
        static LOG: tempfile::TempDir = scratch::directory();
        static SITE: https::Site = LOG.with(|log| https::Site::new(log.path()).unwrap());
    }
    SITE.with(|site| site.request(data))
}

/// Parses `network create` arguments, and checks that any spec that passes validation can be
/// allocated.
pub fn network_create(data: &[u8]) {
    if let Some(Ok(spec)) = cli::network_spec(data)
        && let Err(reason) = manager::check_network(&spec)
    {
        assert!(!reason.is_empty());
    }
}

/// Checks that an image reference round-trips, with or without a digest, and selects the
/// credentials of its own registry.
pub fn image_reference(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let Ok(image) = ImageRef::parse(text) else {
        return;
    };
    assert_eq!(image.to_string(), text);
    assert!(!image.repository().is_empty() && text.len() < 600);
    let whole = ImageRef::parse(&image.whole()).expect("a formatted reference parses");
    assert_eq!(whole.whole(), image.whole());
    assert_eq!(whole.registry(), image.registry());
    let digest = format!("sha256:{}", "0".repeat(64));
    let pinned = image.pinned(&digest);
    let again = ImageRef::parse(&pinned.to_string()).expect("a formatted reference parses");
    assert_eq!(again, pinned);
    assert_eq!(again.repository(), image.repository());
    assert_eq!(pinned.pinned(&digest), pinned);
    runtime::image_urls(&image);
    let credentials = cli::registry(text);
    match image.registry() {
        "docker.io" => assert!(credentials.contains("docker.io")),
        registry => assert_eq!(credentials, registry),
    }
}

fn image_references() -> Vec<Vec<u8>> {
    [
        "nginx",
        "library/nginx:latest",
        "host:5000/a/b:tag",
        "localhost/a",
        "10.9.0.254:5000/nginx",
        "[fd00::1]:5000/nginx",
        "registry.example.com/a__b/c-d.e_f:V1",
        "nginx:1@sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec()
}
