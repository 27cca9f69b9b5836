//! Measures an update as users wait for it: with a download, health checks and a busy disk.

use std::fs::File;
use std::io::{self, Read as _};
use std::net::TcpListener;
use std::path::Path;
use std::time::Instant;

use anyhow::{Result, anyhow};
use nix::sched::{CloneFlags, setns};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::json;
use swarm_lab::{IMAGE_DIR, Lab, LabConfig, Link, REGISTRY, bin_dir, host_dir};
use swarm_proto::defaults::UPDATE_MONITOR;
use swarm_test_registry::{Layer, Registry};
use swarm_tests::cluster::Cluster;
use swarm_tests::oci::images::Storage;

use super::Bench;
use super::docker::DockerSwarm;
use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};

const REPLICAS: u32 = 6;
const START_SECONDS: u32 = 1;
const LAYER_MEGABYTES: u32 = 100;
const LINK_MBIT: u32 = 100;
const UNSYNCED_BYTES: u64 = 600_000_000;

/// Runs the benchmark.
///
/// # Errors
/// Fails if a cluster operation fails.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let layers = [base_layer()?, noise_layer()?];
    let download = f64::from(LAYER_MEGABYTES * 8) / f64::from(LINK_MBIT);
    let floor = download + f64::from(REPLICAS * START_SECONDS) + UPDATE_MONITOR.as_secs_f64();
    let [mut ours, mut others, mut dockers, mut floors] = [(); 4].map(|()| Samples::default());
    for _ in 0..bench.rounds {
        floors.push(floor);
        ours.push(with_build(&bin_dir()?, &layers)?);
        if let Some(build) = &bench.against {
            others.push(with_build(build, &layers)?);
        }
        if bench.with_docker {
            let swarm = DockerSwarm::up()?;
            let docker = |args: &[&str]| swarm.engines["h1"].docker(args);
            dockers.push(update(&swarm.cluster, &layers, docker)?);
        }
    }
    let mut section = Section::with_percentiles("A release with a new layer, in s");
    section.add_samples("the floor", &floors, None);
    section.add_samples("the update", &ours, None);
    section.headline(
        "release time / its floor",
        ours.ratio_to(&floors),
        Goal::AtMost(1.5),
    );
    for (name, theirs) in [("the other build", &others), ("Docker Swarm", &dockers)] {
        if !theirs.is_empty() {
            section.add_samples(name, theirs, None);
            let name = format!("release time / that of {name}");
            section.headline(name, ours.ratio_to(theirs), Goal::AtMost(1.0));
        }
    }
    section.note(format!(
        "{REPLICAS} replicas on three managers, with a health check command every 5 s and a start of {START_SECONDS} s, get an image with a new layer \
         of {LAYER_MEGABYTES} MB, start-first. Each host's link has {LINK_MBIT} Mbit/s, and their disk has {} MB of unsynced writes. The time is that of \
         `service update --image`. The floor is one download, the starts and the monitor period.",
        UNSYNCED_BYTES / 1_000_000
    ));
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}

fn with_build(build: &Path, layers: &[Layer]) -> Result<f64> {
    let lab = Cluster::of(Lab::up(&LabConfig {
        bin_dir: build.canonicalize()?,
        ..LabConfig::new(3, 3)?
    })?);
    update(&lab, layers, |args| lab.swarm("h1", args))
}

/// Creates the service with the first of the `layers`, and returns the seconds of its update to all.
fn update(lab: &Lab, layers: &[Layer], client: impl Fn(&[&str]) -> Result<String>) -> Result<f64> {
    let registry = replace_registry(lab)?;
    let config = json!({"Env": ["PATH=/usr/bin:/bin"]});
    let (old, _) = registry.put_image("old", config.clone(), &layers[..1]);
    let (new, _) = registry.put_image("new", config, layers);
    client(&[
        "service",
        "create",
        "--quiet",
        "--name=web",
        &format!("--replicas={REPLICAS}"),
        "--publish=8080:80",
        "--init",
        "--update-order=start-first",
        "--health-cmd=wget -qO- http://127.0.0.1/",
        "--health-interval=5s",
        &old,
        "sh",
        "-c",
        &format!("sleep {START_SECONDS}; echo ok >/index.html; exec httpd -f -h /"),
    ])?;
    for host in lab.hosts() {
        let link = Link {
            mbit: Some(LINK_MBIT),
            ..Link::default()
        };
        lab.set_link(&host, link)?;
    }
    nix::unistd::sync();
    let mut unsynced = File::create(host_dir("h1").join("unsynced"))?;
    io::copy(&mut io::repeat(1).take(UNSYNCED_BYTES), &mut unsynced)?;
    let start = Instant::now();
    client(&["service", "update", "--quiet", "--image", &new, "web"])?;
    Ok(start.elapsed().as_secs_f64())
}

/// Serves the lab's registry address from memory, so that the large layer outlasts no run.
fn replace_registry(lab: &Lab) -> Result<Registry> {
    lab.stop_registry()?;
    let netns = lab.switch_netns()?;
    let bind = std::thread::spawn(move || -> Result<TcpListener> {
        setns(netns, CloneFlags::CLONE_NEWNET)?;
        Ok(TcpListener::bind(REGISTRY)?)
    });
    let listener = bind.join().map_err(|_| anyhow!("binding panicked"))??;
    Ok(Registry::serve(listener, None))
}

/// Returns the layer of the lab's BusyBox image.
fn base_layer() -> Result<Layer> {
    let images = Path::new(IMAGE_DIR);
    let packed = Storage::new(&images.join("registry"), images).base_layer("busybox")?;
    let mut archive = Vec::new();
    flate2::read::GzDecoder::new(packed.as_slice()).read_to_end(&mut archive)?;
    Ok(Layer::gzip(&archive))
}

/// Returns a layer that cannot be compressed.
fn noise_layer() -> Result<Layer> {
    let mut noise = vec![0; LAYER_MEGABYTES as usize * 1_000_000];
    StdRng::seed_from_u64(1).fill_bytes(&mut noise);
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(noise.len() as u64);
    let mut builder = tar::Builder::new(Vec::new());
    builder.append_data(&mut header, "noise", noise.as_slice())?;
    Ok(Layer::gzip(&builder.into_inner()?))
}
