//! The lab's links and NAT routers. Only lower bounds of times are checked, which no load can break.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns};
use swarm_lab::{Lab, LabConfig, Link, Nat, REGISTRY, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

const PORT: u16 = 4000;

fn socket(lab: &Lab, host: &str) -> Result<UdpSocket> {
    let namespace = std::fs::File::open(format!("/proc/{}/ns/net", lab.holder(host)?))?;
    let thread = std::thread::spawn(move || -> Result<UdpSocket> {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        let socket = UdpSocket::bind(("0.0.0.0", PORT))?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        Ok(socket)
    });
    thread.join().map_err(|_| anyhow!("binding on {host}"))?
}

/// Sends one datagram to the public address of `to`, and returns the source that `to` sees.
fn send(lab: &Lab, from: &str, to: &str) -> Result<SocketAddr> {
    let receiver = socket(lab, to)?;
    socket(lab, from)?.send_to(b"x", (lab.public_addr(to)?, PORT))?;
    Ok(receiver.recv_from(&mut [0])?.1)
}

fn deliver(lab: &Lab, from: &str, to: &str) -> Result<SocketAddr> {
    wait_until(WAIT_TIMEOUT, &format!("{from} reaches {to}"), || {
        send(lab, from, to).map(Some)
    })
}

fn takes_at_least(lab: &Lab, from: &str, to: &str, millis: u128) -> Result<()> {
    let begin = Instant::now();
    deliver(lab, from, to)?;
    deliver(lab, to, from)?;
    let took = begin.elapsed();
    ensure!(took.as_millis() >= millis, "{from} to {to} took {took:?}");
    Ok(())
}

#[test]
fn links_add_up_outlast_faults_and_leave_nothing_behind() -> Result<()> {
    let mut lab = Cluster::of(Lab::up(&LabConfig {
        form: false,
        links: vec![("h1".into(), Link::delayed(100))],
        ..LabConfig::new(2, 1)?
    })?);
    lab.power_off("h2")?;
    lab.set_link("h2", Link::delayed(50))?;
    lab.power_on("h2")?;
    lab.set_distance("h1", "h2", Duration::from_millis(80))?;
    takes_at_least(&lab, "h1", "h2", 230)?;

    lab.cut("h1", "h2")?;
    ensure!(send(&lab, "h1", "h2").is_err(), "the cut has no effect");
    lab.heal()?;
    lab.reboot("h1")?;
    takes_at_least(&lab, "h1", "h2", 230)?;

    lab.add_disk("h2", 64)?;
    let clone = lab.add_clone("h2")?;
    lab.set_distance("h1", &clone, Duration::from_millis(80))?;
    takes_at_least(&lab, "h1", &clone, 180)?;
    lab.remove_clone(&clone)?;

    lab.set_distance("h2", "h1", Duration::ZERO)?;
    lab.set_link("h1", Link::default())?;
    lab.set_link("h2", Link::default())?;
    deliver(&lab, "h1", "h2")?;
    wait_until(WAIT_TIMEOUT, "the relays have ended", || {
        Ok(lab.processes_on_switch("lab")?.is_empty().then_some(()))
    })
}

#[test]
fn routers_admit_only_replies_and_cones_can_be_punched() -> Result<()> {
    let homes = [("h2", Nat::Cone), ("h3", Nat::Cone), ("h4", Nat::Symmetric)];
    let lab = Cluster::of(Lab::up(&LabConfig {
        public: true,
        nat: homes.map(|(host, nat)| (host.to_owned(), nat)).to_vec(),
        ..LabConfig::new(4, 1)?
    })?);
    ensure!(lab.addr("h2")? == lab.addr("h3")?);
    lab.host_sh("h4", &format!("curl -sf http://{REGISTRY}/v2/"))?;

    // The first packet is dropped, and must not take the port from the packet that answers it.
    ensure!(send(&lab, "h2", "h3").is_err(), "h3 admits a stranger");
    ensure!(deliver(&lab, "h3", "h2")?.to_string() == "198.51.100.3:4000");
    deliver(&lab, "h2", "h3")?;

    deliver(&lab, "h4", "h1")?;
    ensure!(send(&lab, "h2", "h4").is_err(), "h4 admits a stranger");
    ensure!(send(&lab, "h4", "h2").is_err(), "h4 keeps its port");

    deliver(&lab, "h2", "h1")?;
    lab.renumber("h2")?;
    ensure!(send(&lab, "h1", "h2").is_err(), "a mapping has survived");
    ensure!(deliver(&lab, "h2", "h1")?.to_string() == "198.51.100.52:4000");
    Ok(())
}
