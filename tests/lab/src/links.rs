//! Connects hosts to the switch: directly, or through a relay that adds distance.
//!
//! ```text
//! eth0 ═ h2 ─────────────────────────── br0
//! eth0 ═ h2 ─ h2-wire ─ relay ─ h2-port ─ br0
//! ```
//!
//! The relay belongs to the switch, so it outlives a reboot, and the host sees no device change.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::relay::{configure, taps};
use super::shaper::{Link, Peer, Shape};
use super::{Lab, bin_dir, host_dir, lab_dir, own_dir, tail, wait_until};

/// Limit of a delay, a jitter and a distance.
const DELAY_MAX: Duration = Duration::from_secs(10);

impl Lab {
    /// Replaces the link of a host, or of its NAT router. Its delay is added to the round trip of
    /// all the host's traffic, so two hosts are the sum of their delays apart. [`Lab::heal`] leaves
    /// the link; `Link::default()` removes it, and may lose the frames in flight.
    ///
    /// # Errors
    /// Fails if there is no such host, a time is above 10 s, or the rate is zero.
    pub fn set_link(&self, host: &str, link: Link) -> Result<()> {
        ensure!(
            link.delay.max(link.jitter) <= DELAY_MAX,
            "the delay and the jitter must be at most {DELAY_MAX:?}"
        );
        ensure!(link.mbit != Some(0), "the rate must be at least 1 Mbit/s");
        self.reshape(host, |shape| shape.link = link)
    }

    /// Sets an extra round-trip time between just these two hosts. Zero removes it.
    ///
    /// # Errors
    /// Fails if there is no such host, or the time is above 10 s.
    pub fn set_distance(&self, a: &str, b: &str, round_trip: Duration) -> Result<()> {
        self.host(a)?;
        self.host(b)?;
        ensure!(a != b, "a distance needs two different hosts");
        ensure!(
            round_trip <= DELAY_MAX,
            "the distance must be at most {DELAY_MAX:?}"
        );
        // The newer host's relay delays both directions, so a clone takes its distances with it.
        let (first, second) = (peer(a)?, peer(b)?);
        let other = first.min(second);
        self.reshape(if first > second { a } else { b }, |shape| {
            shape.distances.insert(other, round_trip);
            shape.distances.retain(|_, time| !time.is_zero());
        })
    }

    /// Gives the namespace of `holder` an `eth0` with `addr`, on the switch's port for `host`.
    pub(super) fn plug_in(&self, host: &str, holder: i32, addr: &str) -> Result<()> {
        // The same MAC address at each boot, so that the other hosts' ARP caches stay valid.
        let mac = format!("02:00:00:00:00:{:02x}", peer(host)?);
        let connect = if stored_shape(host)? == Shape::default() {
            format!("ip link set {host} master br0")
        } else {
            through_relay(host)
        };
        self.in_switch(&format!(
            "ip link add {host} type veth peer name eth0 address {mac} netns {holder} && \
             {connect} && ip link set {host} up"
        ))?;
        Self::set_address(holder, addr, &self.gateway())
    }

    /// Removes the link of a host, and its distances to older hosts.
    pub(super) fn remove_relay(&self, host: &str) -> Result<()> {
        self.reshape(host, |shape| *shape = Shape::default())
    }

    /// Describes the link of a host and its distances to older hosts.
    pub(super) fn describe_link(&self, host: &str) -> Result<Vec<String>> {
        let Shape { link, distances } = stored_shape(host)?;
        let times = [("delay", link.delay), ("jitter", link.jitter)].into_iter();
        let times = times.filter(|(_, time)| !time.is_zero());
        let distances = distances.iter();
        Ok(times
            .map(|(name, time)| format!("{name} {time:?}"))
            .chain(link.mbit.map(|mbit| format!("{mbit} Mbit/s")))
            .chain(distances.map(|(peer, time)| format!("{time:?} to h{peer:x}")))
            .collect())
    }

    /// Changes a host's shape. A relay runs exactly while the shape is not the default.
    fn reshape(&self, host: &str, change: impl FnOnce(&mut Shape)) -> Result<()> {
        self.host(host)?;
        let lock = File::open(host_dir(host))?;
        lock.lock()?;
        let mut shape = stored_shape(host)?;
        let had_relay = shape != Shape::default();
        change(&mut shape);
        match (had_relay, shape != Shape::default()) {
            (false, false) => return Ok(()),
            (false, true) => self.start_relay(host, &shape)?,
            (true, true) => configure(&socket(host), &shape).with_context(|| relay_log(host))?,
            (true, false) => self.stop_relay(host)?,
        }
        let file = tempfile::NamedTempFile::new_in(host_dir(host))?;
        serde_json::to_writer(&file, &shape)?;
        file.persist(shape_file(host))?;
        Ok(())
    }

    fn start_relay(&self, host: &str, shape: &Shape) -> Result<()> {
        let (socket, [wire, port]) = (socket(host), taps(host));
        self.spawn_on_switch(
            &format!("relay-{host}"),
            &lab_program()?.to_string_lossy(),
            &["relay", host, &socket.to_string_lossy()],
        )?;
        wait_until(Duration::from_secs(20), "the relay answers", || {
            configure(&socket, shape).map(Some)
        })
        .with_context(|| relay_log(host))?;
        // The devices' queues hold a burst of a whole TCP window until the relay reads it.
        self.in_switch(&format!(
            "ip link set {wire} txqueuelen 10000 up && \
             ip link set {port} txqueuelen 10000 master br0 up && {}",
            if_plugged_in(host, &through_relay(host))
        ))
        .map(drop)
    }

    fn stop_relay(&self, host: &str) -> Result<()> {
        let [wire, port] = taps(host);
        let direct = format!("ip link set {host} master br0 && tc qdisc del dev {host} ingress");
        // The relay exits when it loses one device, and may be the first to delete the other.
        self.in_switch(&format!(
            "ip link set {port} nomaster; {} && {{ ip link del {port}; ip link del {wire}; true; }}",
            if_plugged_in(host, &direct)
        ))?;
        Ok(fs::remove_file(socket(host))?)
    }
}

/// Returns the nftables set of the bridge ports that a host may be on.
pub(super) fn ports(host: &str) -> String {
    let [_, port] = taps(host);
    format!("'{{ \"{host}\", \"{port}\" }}'")
}

/// Returns the last byte of a host's MAC address, which reads as the host's number.
fn peer(host: &str) -> Result<Peer> {
    Ok(Peer::from_str_radix(&host[1..], 16)?)
}

/// Returns the script that moves a host's veth from the bridge to its relay.
fn through_relay(host: &str) -> String {
    let [wire, _] = taps(host);
    let redirect = |from: &str, to: &str| {
        format!(
            "tc qdisc replace dev {from} ingress && tc filter del dev {from} ingress && \
             tc filter add dev {from} ingress protocol all u32 match u32 0 0 \
             action mirred egress redirect dev {to}"
        )
    };
    let (down, up) = (redirect(&wire, host), redirect(host, &wire));
    // The relay takes over before the bridge lets go, so that no frame is lost.
    format!("{down} && {up} && ip link set {host} nomaster")
}

/// Returns a script that skips `script` for a host without power, which has no veth.
fn if_plugged_in(host: &str, script: &str) -> String {
    format!("if ip link show dev {host} >/dev/null 2>&1; then {script}; fi")
}

fn socket(host: &str) -> PathBuf {
    host_dir(host).join("relay.sock")
}

fn shape_file(host: &str) -> PathBuf {
    host_dir(host).join("link.json")
}

fn stored_shape(host: &str) -> Result<Shape> {
    match fs::read(shape_file(host)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Shape::default()),
        read => Ok(serde_json::from_slice(&read?)?),
    }
}

fn relay_log(host: &str) -> String {
    let log = tail(&lab_dir().join(format!("relay-{host}.log")), 10);
    format!("the relay of {host} does not answer; its log ends with:\n{log}")
}

/// Finds the `lab` of this build. The lab's own binaries may be those of an older release.
fn lab_program() -> Result<PathBuf> {
    let dirs = std::iter::once(own_dir()?).chain(bin_dir().ok());
    dirs.map(|dir| dir.join("lab"))
        .find(|path| path.is_file())
        .context("a link needs the program `lab`, beside this one or in SWARM_BIN_DIR; run `deploy/build`")
}
