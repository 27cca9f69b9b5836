//! Replies of published ports on hosts with several uplinks, VPNs and routing rules.

use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage};
use swarm_network::{Dataplane, NetworkView, SandboxSpec};
use swarm_proto::v1::{PortConfig, PortProtocol};

use super::ingress::{add_published, answer, ingress};
use super::lab::*;

const MESH: u16 = 8080;
const HOST_MODE: u16 = 9090;
const CLIENT: &str = "203.0.113.9";
/// The host's address on its first uplink, `up0`, and on its second one, `up1`.
const FIRST: &str = "192.0.2.1";
const SECOND: &str = "198.51.100.1";
const TIMEOUT: Duration = Duration::from_millis(500);

/// Two nodes. The first has a task with host ports and two uplinks; the second a task behind the
/// routing mesh. Each uplink leads to another router, so a reply on the wrong one is lost.
struct Site {
    lab: Lab,
    /// The router of the second uplink. That of the first is the switch.
    router: PathBuf,
    views: [NetworkView; 2],
    local: SandboxSpec,
}

impl Site {
    async fn new() -> Self {
        let lab = Lab::new(2).await;
        let (mut mesh, mut overlay) = (ingress(2), network("a", "10.0.0.0/24", 5000, false));
        add_task(&mut overlay, 11, 2);
        add_task(&mut overlay, 12, 1);
        let remote = SandboxSpec {
            ingress: add_published(&mut mesh, 11, 2).ingress,
            ..spec(&[&overlay], 11)
        };
        edit(&mut mesh, 11, |row| {
            row.subnets = vec!["10.0.0.11/24".to_owned(), "172.18.0.0/16".to_owned()];
        });
        let host_ports = [PortProtocol::Tcp, PortProtocol::Udp].map(|protocol| PortConfig {
            protocol: protocol.into(),
            ..port(HOST_MODE.into(), 80)
        });
        let local = SandboxSpec {
            host_ports: host_ports.into(),
            ..spec(&[&overlay], 12)
        };
        lab.set_network(&overlay).await;
        lab.set_network(&mesh).await;
        answer(&lab.hosts[0].ensure_sandbox(&local).await.unwrap(), "local");
        answer(
            &lab.hosts[1].ensure_sandbox(&remote).await.unwrap(),
            "remote",
        );
        run(&format!("ip netns add {}h9", lab.name));
        let (router, views) = (lab.netns(9), [overlay, mesh]);
        for netns in [&router, &lab.switch()] {
            let arp = "sysctl -w net.ipv4.conf.all.arp_announce=2 net.ipv4.conf.all.arp_ignore=1";
            sh(
                netns,
                &format!("ip link set lo up; ip addr add {CLIENT}/32 dev lo; {arp}"),
            );
        }
        Self {
            lab,
            router,
            views,
            local,
        }
    }

    fn host(&self, script: &str) {
        sh(&self.lab.netns(1), script);
    }

    fn add_second_uplink(&self) {
        let name = &self.lab.name;
        self.host(&format!(
            "ip link add up1 type veth peer name lan0 netns {name}h9
             ip addr add {SECOND}/24 dev up1; ip link set up1 up"
        ));
        sh(
            &self.router,
            "ip addr add 198.51.100.254/24 dev lan0; ip link set lan0 up",
        );
    }
}

fn sh(netns: &Path, script: &str) {
    let (succeeded, output) = command(netns, &format!("set -e; {script}"));
    assert!(succeeded, "{script}: {output}");
}

/// Sends a request from the address `from`, and returns the client address that the server saw.
fn call(netns: &Path, from: &str, to: (&str, u16), udp: bool) -> io::Result<String> {
    let from = SocketAddr::new(from.parse().unwrap(), 0);
    let to = SocketAddr::new(to.0.parse::<IpAddr>().unwrap(), to.1);
    let mut buffer = [0; 100];
    let length = within(netns, || {
        if udp {
            let socket = UdpSocket::bind(from)?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            socket.connect(to)?;
            socket.send(b"?")?;
            return socket.recv(&mut buffer);
        }
        let family = if from.is_ipv4() {
            AddressFamily::Inet
        } else {
            AddressFamily::Inet6
        };
        let mut stream = TcpStream::from(socket::socket(
            family,
            SockType::Stream,
            SockFlag::SOCK_CLOEXEC,
            None,
        )?);
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        socket::bind(stream.as_raw_fd(), &SockaddrStorage::from(from))?;
        socket::connect(stream.as_raw_fd(), &SockaddrStorage::from(to))?;
        stream.read(&mut buffer)
    })?;
    let response = String::from_utf8_lossy(&buffer[..length]);
    let seen = response
        .split_once(' ')
        .and_then(|(_, seen)| seen.parse::<SocketAddr>().ok());
    Ok(seen.map_or_else(|| response.to_string(), |seen| seen.ip().to_string()))
}

/// Waits until both ports answer over TCP and UDP. Returns the client addresses that were seen.
fn reach(what: &str, netns: &Path, from: &str, to: &str) -> [String; 4] {
    [
        (MESH, false),
        (MESH, true),
        (HOST_MODE, false),
        (HOST_MODE, true),
    ]
    .map(|(port, udp)| {
        let mut seen = None;
        eventually(
            &format!("{what}: {from} to {to}:{port}, UDP: {udp}"),
            || {
                seen = call(netns, from, (to, port), udp).ok();
                seen.is_some()
            },
        );
        seen.unwrap()
    })
}

const FIRST_DEFAULT: &str = "ip route add default via 192.0.2.254";
const SECOND_TABLE: &str = "ip route add default via 198.51.100.254 table 7";

/// Each host: its name, and the commands that set it up.
const HOSTS: &[(&str, &[&str])] = &[
    (
        "metrics",
        &[
            FIRST_DEFAULT,
            "ip route add default via 198.51.100.254 metric 9",
        ],
    ),
    (
        "source rules",
        &[
            FIRST_DEFAULT,
            SECOND_TABLE,
            "ip rule add pref 7 from 198.51.100.1 lookup 7",
        ],
    ),
    (
        "a VPN with its own table",
        &[
            FIRST_DEFAULT,
            "ip link set up1 mtu 1280; ip route add 203.0.113.9 via 198.51.100.254 table 7",
            "ip rule add pref 5210 fwmark 0x80000/0xff0000 lookup main; ip rule add pref 5270 lookup 7",
        ],
    ),
    (
        "a VPN that takes all traffic except for the LAN",
        &[
            FIRST_DEFAULT,
            SECOND_TABLE,
            "ip route add throw 192.0.2.0/24 table 7; ip rule add pref 5270 lookup 7",
        ],
    ),
    (
        "wg-quick",
        &[
            FIRST_DEFAULT,
            SECOND_TABLE,
            "ip rule add not fwmark 7 lookup 7; ip rule add lookup main suppress_prefixlength 0",
        ],
    ),
    (
        "connection marks",
        &[
            FIRST_DEFAULT,
            SECOND_TABLE,
            "sysctl -w net.ipv4.conf.all.src_valid_mark=1; ip rule add pref 50 fwmark 7 lookup 7",
            "nft 'table ip host { chain c { type filter hook prerouting priority 1000;
             iifname up1 ct mark set 7; meta mark set ct mark; }; }'",
        ],
    ),
    (
        "connection marks, without src_valid_mark",
        &[
            FIRST_DEFAULT,
            SECOND_TABLE,
            "ip rule add pref 50 fwmark 7 lookup 7",
            "nft 'table ip host { chain c { type filter hook prerouting priority 1000;
             iifname up1 ct mark set 7; meta mark set ct mark; }; }'",
        ],
    ),
    (
        "multipath",
        &["ip route add default nexthop via 192.0.2.254 nexthop via 198.51.100.254"],
    ),
    (
        "nexthop objects",
        &[
            "ip nexthop add id 1 via 192.0.2.254 dev up0; ip nexthop add id 2 via 198.51.100.254 dev up1",
            "ip nexthop add id 3 group 1/2; ip route add default nhid 3",
        ],
    ),
];

/// Undoes every entry of [`HOSTS`], and removes the second uplink.
const RESET: &str = "ip link del up1; ip nexthop flush; ip route flush exact 0.0.0.0/0
    ip route flush table 7 || true; nft add table ip host; nft delete table ip host
    while ip rule del lookup 7; do :; done; ip rule del pref 5210 || true
    ip rule del suppress_prefixlength 0 || true; sysctl -w net.ipv4.conf.all.src_valid_mark=0";

#[tokio::test(flavor = "multi_thread")]
async fn replies_take_the_path_of_their_request_on_every_host() {
    let site = Site::new().await;
    for rp_filter in [0, 1] {
        site.host(&format!(
            "sysctl -w net.ipv4.conf.all.rp_filter={rp_filter}"
        ));
        for (name, commands) in HOSTS {
            site.add_second_uplink();
            commands.iter().for_each(|command| site.host(command));
            let what = format!("{name}, rp_filter={rp_filter}");
            assert_eq!(reach(&what, &site.router, CLIENT, SECOND), [CLIENT; 4]);
            assert_eq!(reach(&what, &site.lab.switch(), CLIENT, FIRST), [CLIENT; 4]);
            // The called address need not be one of the interface on which the request arrives.
            sh(&site.router, &format!("ip route add {FIRST} via {SECOND}"));
            reach(&what, &site.router, CLIENT, FIRST);
            reach(&what, &site.lab.netns(1), FIRST, FIRST);
            site.host(RESET);
        }
    }
    let host = site.lab.netns(1);
    site.lab.hosts[0].teardown().await.unwrap();
    assert_eq!(
        command(&host, "sysctl -n net.ipv4.conf.up0.src_valid_mark").1,
        "0\n"
    );
    site.lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_go_to_the_router_that_delivered_their_request() {
    let site = Site::new().await;
    let name = &site.lab.name;
    let plug = format!(
        "ip link add p9 type veth peer name lan0 netns {name}h9; ip link set p9 master sw up"
    );
    sh(&site.lab.switch(), &plug);
    sh(
        &site.router,
        "ip addr add 192.0.2.253/24 dev lan0; ip link set lan0 up",
    );
    site.host(&format!(
        "{FIRST_DEFAULT}; ip route add default via 192.0.2.253 metric 9"
    ));
    for router in [&site.router, &site.lab.switch()] {
        assert_eq!(reach("two routers", router, CLIENT, FIRST), [CLIENT; 4]);
    }
    site.lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rules_of_the_host_apply_if_no_route_leads_back() {
    let site = Site::new().await;
    let name = &site.lab.name;
    site.add_second_uplink();
    site.host(&format!(
        "sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0
         ip link add up2 type veth peer name back netns {name}h9; ip link set up2 up
         ip addr add 198.18.0.1/24 dev up2; ip route add default via 198.18.0.254 table 7
         {FIRST_DEFAULT}; ip rule add to {CLIENT} lookup 7 pref 200"
    ));
    sh(
        &site.router,
        "ip addr add 198.18.0.254/24 dev back; ip link set back up",
    );
    assert_eq!(
        reach("asymmetric", &site.router, CLIENT, SECOND),
        [CLIENT; 4]
    );
    site.host("ip link del up1; ip link del up2");
    site.lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_with_addresses_that_the_cluster_also_uses_are_answered() {
    let site = Site::new().await;
    let switch = site.lab.switch();
    site.host(&format!(
        "{FIRST_DEFAULT}; sysctl -w net.ipv4.conf.all.rp_filter=1"
    ));
    // Whether the address is kept: by the mesh over TCP and UDP, and then in host mode.
    for (client, kept) in [
        ("10.0.0.77", [true, false, false, false]),
        ("10.0.0.200", [true, false, false, false]),
        ("10.0.0.11", [false; 4]),
        ("10.0.0.12", [true, false, false, false]),
        ("10.0.0.255", [false; 4]),
        ("10.255.0.77", [true; 4]),
        ("10.255.0.101", [true, true, false, false]),
        ("10.255.0.102", [true; 4]),
        ("10.255.1.11", [false, false, true, true]),
        ("172.18.0.2", [false; 4]),
        ("172.18.0.77", [false; 4]),
        ("172.18.255.255", [false; 4]),
        // In host mode, this is also the address that clients are translated to.
        ("172.18.0.1", [false, false, true, true]),
    ] {
        sh(&switch, &format!("ip addr add {client}/32 dev lo"));
        let seen = reach("overlap", &switch, client, FIRST);
        assert_eq!(seen.map(|seen| seen == client), kept, "{client}");
    }
    // Such an address gives no access to anything else.
    sh(
        &switch,
        "ip addr del 172.18.0.2/32 dev lo; ip route add 172.18.0.2 via 192.0.2.1",
    );
    for client in ["172.18.0.1", "172.18.0.77", "10.255.0.101"] {
        assert!(call(&switch, client, ("172.18.0.2", 80), true).is_err());
    }
    site.lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_keeps_the_paths_and_replaces_the_rule_of_an_earlier_release() {
    let mut site = Site::new().await;
    site.add_second_uplink();
    // The route that `reach` needs comes last, so its success shows that the node has seen both.
    site.host(&format!("{FIRST_DEFAULT}; {SECOND_TABLE}"));
    reach("before", &site.router, CLIENT, SECOND);
    let host = site.lab.netns(1);
    let rules = || command(&host, "ip rule | sort; nft list table ip swarm-replies").1;
    site.lab.hosts.remove(0).close().await;
    let before = rules();
    site.host("ip rule add pref 100 iif swarm_ingress lookup main");
    reach("while stopped", &site.router, CLIENT, SECOND);
    let new = site.lab.start(1).await;
    let node = SandboxSpec {
        owner: swarm_sys::owner::Owner::Node,
        ingress: Some(swarm_network::SandboxAttachment::new(
            site.views[1].network.id.as_str().into(),
            "10.255.0.101/16",
        )),
        ..spec(&[], 99)
    };
    new.reconcile(vec![site.local.clone(), node]).await.unwrap();
    eventually("the same rules", || rules() == before);
    // The listing can be saved and loaded, as firewall scripts do.
    site.host("nft list table ip swarm-replies | nft --check -f -");
    site.lab.hosts.insert(0, new);
    site.host("ip link del up1");
    site.lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ipv6_replies_take_the_path_of_their_request() {
    let site = Site::new().await;
    let (mut mesh, mut overlay) = (
        site.views[1].clone(),
        network("b", "fd77::/64", 5001, false),
    );
    add_task(&mut overlay, 13, 1);
    let task = SandboxSpec {
        ingress: add_published(&mut mesh, 13, 1).ingress,
        host_ports: vec![port(9091, 80)],
        ..spec(&[&overlay], 13)
    };
    edit(&mut mesh, 13, |row| {
        let addr = IpAddr::from([10, 255, 1, 13]);
        row.addr6 =
            swarm_proto::network::embed(swarm_proto::network::INGRESS_IPV6, addr).to_string();
    });
    site.lab.set_network(&overlay).await;
    site.lab.set_network(&mesh).await;
    let task = site.lab.hosts[0].ensure_sandbox(&task).await.unwrap();
    serve_at(&task.netns, "[::]:80".parse().unwrap(), "six");
    site.add_second_uplink();
    site.host(
        "ip addr add 2001:db8:1::1/64 dev up1 nodad; ip addr add 2001:db8::1/64 dev up0 nodad
         ip route add default via 2001:db8::fe; ip route add default via 2001:db8:1::fe table 7",
    );
    sh(&site.router, "ip addr add 2001:db8:1::fe/64 dev lan0 nodad");
    for (client, port) in [
        ("2001:db8:9::9", MESH),
        ("2001:db8:9::9", 9091),
        ("fd77::13", 9091),
    ] {
        sh(
            &site.router,
            &format!("ip addr replace {client}/128 dev lo nodad"),
        );
        eventually(&format!("{client} to port {port}"), || {
            call(&site.router, client, ("2001:db8:1::1", port), false)
                .is_ok_and(|text| text == "six")
        });
    }
    site.host("ip link del up1");
    site.lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_of_the_proxy_take_the_path_of_their_request() {
    const CLIENT: &str = "2001:db8:9::9";
    let mut site = Site::new().await;
    for port in &mut site.local.host_ports {
        port.dual_stack = true;
    }
    site.lab.hosts[0].ensure_sandbox(&site.local).await.unwrap();
    site.add_second_uplink();
    site.host(
        "ip addr add 2001:db8:1::1/64 dev up1 nodad; ip addr add 2001:db8::1/64 dev up0 nodad",
    );
    let (switch, host) = (site.lab.switch(), site.lab.netns(1));
    for (netns, router) in [
        (&site.router, "2001:db8:1::fe/64 dev lan0"),
        (&switch, "2001:db8::fe/64 dev sw"),
    ] {
        let script = format!("ip addr add {router} nodad; ip addr add {CLIENT} dev lo nodad");
        sh(netns, &script);
    }
    // Each step adds to the previous ones.
    for step in [
        "ip route add default via 2001:db8::fe table 6; ip route add default via 2001:db8:1::fe table 7",
        "ip route add default via 2001:db8::fe; ip route add default via 2001:db8:1::fe metric 2000",
        "ip -6 rule add not fwmark 7 lookup 7",
        "ip route add unreachable default table 8; ip route add throw 192.0.2.0/24 table 8; ip rule add lookup 8",
        "ip -6 rule add pref 9 to 2001:db8:9::/64 prohibit",
    ] {
        site.host(step);
        for (netns, from, to) in [
            (&site.router, CLIENT, "2001:db8:1::1"),
            (&switch, CLIENT, "2001:db8::1"),
            (&host, "::1", "::1"),
        ] {
            for udp in [false, true] {
                eventually(&format!("{step}: to {to}, UDP: {udp}"), || {
                    call(netns, from, (to, HOST_MODE), udp).is_ok()
                });
            }
        }
    }
    site.host("nft list table ip6 swarm-replies | nft --check -f -; ip link del up1");
    site.lab.hosts[0].teardown().await.unwrap();
    assert!(!command(&host, "ip -6 rule").1.contains("0xff000000"));
    site.lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a kernel with VRFs: tests/vm/vrf runs it"]
async fn replies_stay_in_the_vrf_of_their_request() {
    const CLIENT_V6: &str = "2001:db8:9::9";
    let mut site = Site::new().await;
    for port in &mut site.local.host_ports {
        port.dual_stack = true;
    }
    site.lab.hosts[0].ensure_sandbox(&site.local).await.unwrap();
    site.add_second_uplink();
    // Forwarding is reset, because the node may have enabled it before `up1` joined the VRF.
    site.host(&format!(
        "ip link add blue up type vrf table 7; ip link set up1 master blue
         sysctl -w net.ipv4.conf.up1.forwarding=0
         ip addr add 2001:db8:1::1/64 dev up1 nodad; ip route add default via 2001:db8:1::fe table 7
         sysctl -w net.ipv4.tcp_l3mdev_accept=1 net.ipv4.udp_l3mdev_accept=1
         {FIRST_DEFAULT}; {SECOND_TABLE}"
    ));
    sh(
        &site.router,
        &format!("ip addr add 2001:db8:1::fe/64 dev lan0 nodad; ip addr add {CLIENT_V6} dev lo"),
    );
    for rp_filter in [0, 1, 2] {
        let what = format!("rp_filter={rp_filter}");
        site.host(&format!("sysctl -w net.ipv4.conf.all.{what}"));
        assert_eq!(reach(&what, &site.router, CLIENT, SECOND), [CLIENT; 4]);
        assert_eq!(reach(&what, &site.lab.switch(), CLIENT, FIRST), [CLIENT; 4]);
    }
    for udp in [false, true] {
        eventually(&format!("through the proxy, UDP: {udp}"), || {
            call(&site.router, CLIENT_V6, ("2001:db8:1::1", HOST_MODE), udp).is_ok()
        });
    }
    sh(
        &site.router,
        &format!("ip route add 172.18.0.2 via {SECOND}"),
    );
    assert!(call(&site.router, CLIENT, ("172.18.0.2", 80), true).is_err());
    site.host("ip link del up1; ip link del blue");
    site.lab.end().await;
}
