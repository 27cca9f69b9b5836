//! A wireguard-go tunnel between h1 and h2, to compare with the userspace WireGuard helper.

use std::io::{self, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use super::Background;

/// The address of h1 inside the tunnel.
pub const ADDR: &str = "192.168.78.1";
/// The address of h1 on a VXLAN device inside the tunnel, which is how encrypted networks use it.
pub const VXLAN_ADDR: &str = "192.168.79.1";

/// The private and public keys of h1 and h2: the test vectors of RFC 7748.
const KEYS: [(&str, &str); 2] = [
    (
        "77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a",
        "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a",
    ),
    (
        "5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb",
        "de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f",
    ),
];

/// Starts both ends of the tunnel. They stop when the result is dropped.
pub fn start(cluster: &Cluster) -> Result<[Background; 2]> {
    Ok([start_end(cluster, 1, 2)?, start_end(cluster, 2, 1)?])
}

fn start_end(cluster: &Cluster, own: usize, other: usize) -> Result<Background> {
    // The control socket goes to a private /run, so that nothing is left of it.
    let script = "mount -t tmpfs tmpfs /run && exec wireguard-go --foreground wg";
    let host = format!("h{own}");
    let mut command = cluster.command(&host, "unshare")?;
    command.args(["--mount", "sh", "-c", script]);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let process = Background(command.spawn()?);
    let socket = format!("/proc/{}/root/run/wireguard/wg.sock", process.0.id());
    let mut control = wait_until(WAIT_TIMEOUT, "wireguard-go listens", || {
        Ok(Some(UnixStream::connect(&socket)?))
    })
    .context("is wireguard-go installed?")?;
    write!(
        control,
        "set=1\nprivate_key={}\nlisten_port=4801\npublic_key={}\nendpoint={}:4801\nallowed_ip=192.168.78.{other}/32\n\n",
        KEYS[own - 1].0,
        KEYS[other - 1].1,
        cluster.addr(&format!("h{other}"))?,
    )?;
    control.shutdown(Shutdown::Write)?;
    let response = io::read_to_string(control)?;
    ensure!(
        response.trim() == "errno=0",
        "wireguard-go on {host}: {response}"
    );
    cluster.host_sh(
        &host,
        &format!(
            "set -e; ip link set wg up mtu 1420; ip address add 192.168.78.{own}/24 dev wg
         ip link add wgvx up mtu 1370 type vxlan dstport 4800 remote 192.168.78.{other} id 79
         ip address add 192.168.79.{own}/24 dev wgvx"
        ),
    )?;
    Ok(process)
}
