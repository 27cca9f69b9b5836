//! The routing setups of the hosts under test.

/// A host's routing, and a client that reaches the host over the link "way".
///
/// On that link the host is 198.51.100.2 and 2001:db8:1::2, and the router is .1 and ::1. The host's
/// own default route leads to the lab's switch, over eth0.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub name: &'static str,
    pub client: &'static str,
    pub called: &'static str,
    /// Whether the server may see another address than the client's.
    pub translated: bool,
    /// Routing rules in the family of the client, as arguments of `ip rule add`.
    rules: &'static [&'static str],
    /// Commands on the host. They may use the nftables table `inet shape` and routing table 52.
    script: &'static str,
}

impl Shape {
    pub(super) fn overlapping(client: &'static str) -> Self {
        Self {
            name: "a client in a subnet of the cluster",
            client,
            translated: true,
            ..ONE_UPLINK
        }
    }

    pub(super) fn set_up(&self) -> String {
        let Self { client, script, .. } = self;
        format!(
            "ip netns add outside
             ip link add way up type veth peer name way netns outside
             ip address add 198.51.100.2/24 dev way
             ip address add 2001:db8:1::2/64 dev way nodad
             ip -n outside link set lo up
             ip -n outside link set way up
             ip -n outside address add 198.51.100.1/24 dev way
             ip -n outside address add 2001:db8:1::1/64 dev way nodad
             ip -n outside address add {client} dev lo
             ip -n outside route add default via 198.51.100.2
             ip netns exec outside sysctl -qw net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2
             nft add table inet shape
             {script}
             {}",
            self.edit_rules("add")
        )
    }

    pub(super) fn tear_down(&self) -> String {
        format!(
            "{}
             ip link del way
             ip link del other 2>/dev/null || true
             ip netns del outside
             nft delete table inet shape
             ip route flush table 52 2>/dev/null || true
             ip -6 route flush table 52 2>/dev/null || true
             ip route add default via 172.30.99.254 2>/dev/null || true",
            self.edit_rules("del")
        )
    }

    fn edit_rules(&self, verb: &str) -> String {
        let family = if self.client.contains(':') { 6 } else { 4 };
        let command = |rule| format!("ip -{family} rule {verb} {rule}\n");
        self.rules.iter().map(command).collect()
    }
}

const ONE_UPLINK: Shape = Shape {
    name: "one uplink",
    client: "203.0.113.9",
    called: "198.51.100.2",
    translated: false,
    rules: &[],
    script: "ip route replace default via 198.51.100.1",
};

const SOURCE_RULE: Shape = Shape {
    name: "two uplinks, chosen by source address",
    rules: &["pref 2000 from 198.51.100.2 lookup 52"],
    script: "ip route add default via 198.51.100.1 table 52",
    ..ONE_UPLINK
};

pub(super) const IPV6_UPLINK: Shape = Shape {
    name: "an IPv6 uplink",
    client: "2001:db8:2::9",
    called: "2001:db8:1::2",
    translated: true,
    rules: &[],
    script: "ip route add default via 2001:db8:1::1",
};

pub(super) const ROUTING: &[Shape] = &[
    ONE_UPLINK,
    SOURCE_RULE,
    Shape {
        name: "two uplinks and strict reverse path filtering",
        script: "ip route add default via 198.51.100.1 table 52
                 sysctl -qw net.ipv4.conf.way.rp_filter=1",
        ..SOURCE_RULE
    },
    Shape {
        name: "two uplinks, and a rule with the highest preference",
        rules: &["pref 5 from 198.51.100.2 lookup 52", "pref 6 lookup main"],
        ..SOURCE_RULE
    },
    Shape {
        name: "two default routes with different metrics",
        script: "ip route add default via 198.51.100.1 metric 200",
        ..ONE_UPLINK
    },
    Shape {
        name: "two uplinks, chosen by connection mark",
        rules: &["pref 2000 fwmark 2 lookup 52"],
        script: "ip route add default via 198.51.100.1 table 52
                 nft 'table inet shape { chain marks { type filter hook prerouting priority mangle;
                      iifname way ct mark set 2; iifname != way meta mark set ct mark; }; }'",
        ..ONE_UPLINK
    },
    Shape {
        name: "a table chosen by mark, and strict reverse path filtering",
        rules: &["pref 2000 fwmark 2 lookup 52"],
        script: "ip route add default via 198.51.100.1 table 52
                 sysctl -qw net.ipv4.conf.way.rp_filter=1",
        ..ONE_UPLINK
    },
    Shape {
        name: "two gateways on one link",
        called: "192.0.2.2",
        rules: &["pref 2000 from 192.0.2.2 lookup 52"],
        script: "ip address add 192.0.2.2/24 dev way
                 ip -n outside address add 192.0.2.1/24 dev way
                 ip route replace default via 198.51.100.77
                 ip route add default via 192.0.2.1 table 52",
        ..ONE_UPLINK
    },
    Shape {
        name: "a mesh VPN with its own table and a small MTU",
        client: "100.64.0.4",
        rules: &[
            "pref 5210 fwmark 0x80000/0xff0000 lookup main",
            "pref 5270 lookup 52",
        ],
        script: "ip link set way mtu 1280
                 ip route add 100.64.0.4 via 198.51.100.1 table 52",
        ..ONE_UPLINK
    },
    Shape {
        name: "a VPN that takes the default route, and a client on the uplink",
        rules: &[
            "pref 98 lookup main suppress_prefixlength 0",
            "pref 99 not fwmark 51820 lookup 52",
        ],
        script: "ip route replace default via 198.51.100.1
                 ip route add default via 172.30.99.254 table 52",
        ..ONE_UPLINK
    },
    Shape {
        name: "a public address behind NAT",
        called: "192.0.2.80",
        script: "ip route replace default via 198.51.100.1
                 ip netns exec outside nft 'table ip nat { chain public {
                      type nat hook output priority -100; ip daddr 192.0.2.80 dnat to 198.51.100.2; }; }'",
        ..ONE_UPLINK
    },
    IPV6_UPLINK,
    Shape {
        name: "two IPv6 uplinks, chosen by source address",
        rules: &["pref 2000 from 2001:db8:1::2 lookup 52"],
        script: "ip route add default via 2001:db8:1::1 table 52",
        ..IPV6_UPLINK
    },
    Shape {
        name: "two IPv6 default routes with different metrics",
        script: "ip link add other up type veth peer name other netns outside
                 ip -n outside link set other up
                 ip route add default via fe80::77 dev other metric 100
                 ip route add default via 2001:db8:1::1 metric 200",
        ..IPV6_UPLINK
    },
    Shape {
        name: "an IPv6 uplink that only a mark selects",
        rules: &["pref 2000 fwmark 2 lookup 52"],
        script: "ip route add default via 2001:db8:1::1 table 52",
        ..IPV6_UPLINK
    },
    Shape {
        name: "an IPv6 mesh VPN with its own table and a small MTU",
        rules: &["pref 5270 lookup 52"],
        script: "ip link set way mtu 1280
                 ip route add 2001:db8:2::9 via 2001:db8:1::1 table 52",
        ..IPV6_UPLINK
    },
    Shape {
        name: "a VPN that blocks IPv6, and a client on the uplink",
        rules: &["pref 99 not fwmark 51820 lookup 52"],
        script: "ip route add default via 2001:db8:1::1
                 ip route add unreachable 2001:db8:2::/64 table 52",
        ..IPV6_UPLINK
    },
];

pub(super) const OVERLAPPING_CLIENTS: [&str; 14] = [
    // The tasks' overlay network: the virtual IP, both tasks, a free address, the broadcast address.
    "10.7.0.2",
    "10.7.0.3",
    "10.7.0.4",
    "10.7.0.200",
    "10.7.0.255",
    // The ingress network: the nodes and the tasks.
    "10.255.0.2",
    "10.255.0.3",
    "10.255.0.4",
    "10.255.0.5",
    "10.255.0.6",
    // The gateway bridge and the default bridge: a container, and a free address.
    "172.18.0.2",
    "172.18.9.9",
    "172.17.0.2",
    "172.17.9.9",
];
