//! Encrypted networks, and the replacement of the userspace WireGuard helper.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use swarm_network::{Dataplane as _, NetworkView};
use swarm_proto::network::{mesh_addr, option};

use crate::lab::{Lab, add_task, command, edit, network, spec, within};

/// Returns an encrypted network with task 11 on host 1 and task 12 on host 2.
fn encrypted_network(lab: &Lab) -> NetworkView {
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    let options = &mut view.network.spec.as_mut().unwrap().driver_opts;
    options.insert(option::ENCRYPTED.into(), String::new());
    for (host, dataplane) in (1..).zip(&lab.hosts) {
        add_task(&mut view, 10 + host, host);
        edit(&mut view, 10 + host, |entry| {
            entry.node_id = format!("n{host}");
            entry.vtep = mesh_addr(&entry.node_id).to_string();
            let peer = entry.peer.get_or_insert_default();
            peer.tunnel_key = dataplane.tunnel_key().borrow().clone();
            peer.tunnel_endpoints = vec![format!("192.0.2.{host}")];
        });
    }
    view
}

/// Sends 2 MB and checks that they arrive intact.
fn transfer(mut from: &TcpStream, mut to: &TcpStream) {
    let sent: Vec<u8> = (0..2_000_000).map(|index| (index % 251) as u8).collect();
    let mut received = vec![0; sent.len()];
    let timeout = Some(Duration::from_secs(30));
    from.set_write_timeout(timeout).unwrap();
    to.set_read_timeout(timeout).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| from.write_all(&sent).unwrap());
        to.read_exact(&mut received).unwrap();
    });
    assert!(sent == received);
}

/// Puts a proxy at a helper's control socket that makes it look like a helper without a version.
fn hide_version(socket: &Path) {
    let moved = socket.with_extension("moved");
    std::fs::rename(socket, &moved).unwrap();
    let listener = UnixListener::bind(socket).unwrap();
    std::thread::spawn(move || -> io::Result<()> {
        loop {
            let (mut client, mut helper) = (listener.accept()?.0, UnixStream::connect(&moved)?);
            io::copy(&mut client, &mut helper)?;
            helper.shutdown(Shutdown::Write)?;
            let response = io::read_to_string(helper)?.replace("helper_version", "unknown");
            client.write_all(response.as_bytes())?;
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_connection_survives_a_new_helper_and_a_smaller_path_mtu() {
    let lab = Lab::new(2).await;
    let view = encrypted_network(&lab);
    lab.set_network(&view).await;
    let specs = [11, 12].map(|task| spec(&[&view], task));
    let one = lab.hosts[0].ensure_sandbox(&specs[0]).await.unwrap();
    let two = lab.hosts[1].ensure_sandbox(&specs[1]).await.unwrap();
    let listener = within(&two.netns, || TcpListener::bind("0.0.0.0:80").unwrap());
    let client = within(&one.netns, || TcpStream::connect("10.77.0.12:80").unwrap());
    let (server, _) = listener.accept().unwrap();
    transfer(&client, &server);

    // There is no helper if the kernel has WireGuard.
    let mesh = lab.run_dir(1).join("mesh");
    if mesh.join("tunnel.sock").exists() {
        let index = || {
            command(
                &mesh.join("encrypted"),
                "ip -o link show swarm-tunnel | cut -d: -f1",
            )
        };
        let first = index();
        lab.set_network(&view).await;
        assert_eq!(index(), first, "a current helper was replaced");
        hide_version(&mesh.join("tunnel.sock"));
        lab.set_network(&view).await;
        assert_ne!(index(), first, "an outdated helper was kept");
    }
    transfer(&server, &client);

    assert!(command(&lab.netns(1), "ip route add 192.0.2.2 dev up0 mtu 1300").0);
    transfer(&client, &server);
    lab.end().await;
}
