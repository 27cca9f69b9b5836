//! Runs every fuzz target without libFuzzer, on its seeds, its corpus (which includes every past
//! crash) and random mutations of both. `SWARM_FUZZ_CASES` sets the number of mutations.

use std::path::PathBuf;

use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use swarm_fuzz::target;

/// Default number of generated inputs per target; takes a few seconds in a debug build.
const CASES: u32 = 200;

fn corpus(name: &str) -> Vec<(String, Vec<u8>)> {
    let mut inputs: Vec<(String, Vec<u8>)> = (target(name).expect("listed").seeds)()
        .into_iter()
        .enumerate()
        .map(|(number, seed)| (format!("seed {number}"), seed))
        .collect();
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("corpus")
        .join(name);
    // A target with an empty corpus has no directory.
    if let Ok(files) = std::fs::read_dir(dir) {
        for file in files {
            let path = file.expect("the corpus can be listed").path();
            let input = std::fs::read(&path).expect("the corpus can be read");
            inputs.push((path.display().to_string(), input));
        }
    }
    inputs
}

/// Generates one mutation: truncate, delete bytes, insert bytes, flip a bit or overwrite bytes.
fn change() -> impl Strategy<Value = (u8, prop::sample::Index, Vec<u8>)> {
    let bytes = prop::collection::vec(any::<u8>(), 1..6);
    (0..5u8, any::<prop::sample::Index>(), bytes)
}

fn changed(mut input: Vec<u8>, changes: &[(u8, prop::sample::Index, Vec<u8>)]) -> Vec<u8> {
    for (kind, at, bytes) in changes {
        let at = at.index(input.len() + 1);
        match kind {
            0 => input.truncate(at),
            1 => {
                input.drain(at..(at + bytes.len()).min(input.len()));
            }
            2 => {
                input.splice(at..at, bytes.iter().copied());
            }
            3 => {
                if let Some(byte) = input.get_mut(at) {
                    *byte ^= 1 << (bytes[0] % 8);
                }
            }
            _ => {
                for (to, from) in input[at..].iter_mut().zip(bytes) {
                    *to = *from;
                }
            }
        }
    }
    input
}

/// Prints the input's name if a target panics on it.
struct Named<'a>(&'a str);

impl Drop for Named<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("on {}", self.0);
        }
    }
}

fn check(name: &str) {
    let run = target(name).expect("listed").run;
    let inputs = corpus(name);
    for (label, input) in &inputs {
        let _named = Named(label);
        run(input);
    }
    let inputs: Vec<Vec<u8>> = inputs.into_iter().map(|(_, input)| input).collect();
    let known = (
        prop::sample::select(inputs),
        prop::collection::vec(change(), 1..5),
    );
    let strategy = prop_oneof![
        6 => known.prop_map(|(input, changes)| changed(input, &changes)),
        1 => prop::collection::vec(any::<u8>(), 0..64),
    ];
    let cases = std::env::var("SWARM_FUZZ_CASES");
    let config = Config {
        cases: cases.map_or(CASES, |cases| cases.parse().expect("a number")),
        failure_persistence: None,
        ..Config::default()
    };
    let tested = TestRunner::new(config).run(&strategy, |input| {
        run(&input);
        Ok(())
    });
    if let Err(error) = tested {
        panic!("{error}");
    }
}

macro_rules! replay {
    ($($(#[$attribute:meta])* $name:ident)*) => {
        $(#[test] $(#[$attribute])* fn $name() { check(stringify!($name)); })*

        #[test]
        fn every_target_is_replayed_here_and_has_a_program_and_seeds() {
            let here: Vec<&str> = vec![$(stringify!($name)),*];
            let all: Vec<&str> = swarm_fuzz::TARGETS.iter().map(|target| target.name).collect();
            assert_eq!(here, all);
            let programs = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("libfuzzer/fuzz_targets");
            let manifest = std::fs::read_to_string(programs.join("../Cargo.toml")).unwrap();
            for target in swarm_fuzz::TARGETS {
                assert!(programs.join(format!("{}.rs", target.name)).is_file(), "{}", target.name);
                assert!(manifest.contains(&format!("name = \"{}\"\n", target.name)), "{}", target.name);
                assert!(!(target.seeds)().is_empty(), "{}", target.name);
            }
        }
    };
}

replay! {
    assignments
    #[ignore = "needs root"]
    backup_archive
    backup_file_name
    backup_manifest
    certificate
    certificate_request
    compose_file
    constraint
    control_requests
    #[ignore = "needs root"]
    copy_archive
    daemon_config
    dns_answer
    dns_query
    docker_config
    docker_request
    docker_stream
    env_file
    flag_value
    host_file
    https_request
    image_archive
    image_reference
    join_token
    #[ignore = "needs root"]
    layer
    local_store
    log_and_exec
    log_record
    names_frame
    netlink_reply
    network_create
    raft_message
    registry_answer
    s3_address
    sealed
    service_create
    snapshot_file
    snapshot_state
    spec_value
    template
    transactions
    #[ignore = "needs root"]
    transfer_receiver
    transfer_sender
    tunnel_frame
    tunnel_signal
    users
    websocket
}

#[test]
fn the_https_seeds_reach_the_backend() {
    // The first three are answered by the proxy itself. An input gets a fixed number of turns, which
    // a busy kernel may not keep up with.
    for seed in &swarm_fuzz::seeds::https_request()[3..] {
        let is_forwarded = (0..1000).any(|_| swarm_fuzz::https_request(seed) > 0);
        assert!(is_forwarded, "{}", seed.escape_ascii());
    }
}

#[test]
fn a_recorded_stream_is_accepted() {
    let [volume, index] = [(); 2].map(|()| tempfile::tempdir_in("/dev/shm").unwrap());
    swarm_transfer::fuzzing::fix_key(index.path());
    let stream = &*(target("transfer_receiver").unwrap().seeds)()[2];
    swarm_transfer::receive(
        volume.path(),
        index.path(),
        stream,
        std::io::sink(),
        &|_, _| {},
    )
    .unwrap();
}
