//! Probes DNS resolution and network interfaces.

use std::net::ToSocketAddrs as _;
use std::time::Instant;

use crate::facts::{Facts, in_child};

/// Records what several names resolve to, and whether a lookup takes more than 900 ms.
pub fn dns(facts: &mut Facts) {
    let own = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let names = [
        ("localhost", "localhost"),
        ("the own host name", own.trim()),
        ("a name outside", "registry.lab"),
        ("a name that nobody has", "nobody-has-this.lab"),
        ("a name without a dot", "nobody-has-this"),
    ];
    for (what, name) in names {
        let result = in_child(|| {
            let start = Instant::now();
            let answer = (name, 0).to_socket_addrs();
            let speed = if start.elapsed().as_millis() > 900 {
                ", slow"
            } else {
                ""
            };
            match answer {
                Ok(found) => {
                    let mut found: Vec<String> =
                        found.map(|address| address.ip().to_string()).collect();
                    found.sort();
                    found.dedup();
                    format!("{}{speed}", found.join(" "))
                }
                Err(_) => format!("not found{speed}"),
            }
        });
        facts.add(format!("resolves/{what}"), result);
    }
}

/// Records each interface's name, MTU and state, and selected network sysctls.
pub fn interfaces(facts: &mut Facts) {
    let read = |path: String| {
        std::fs::read_to_string(path)
            .unwrap_or_default()
            .trim()
            .to_owned()
    };
    for entry in std::fs::read_dir("/sys/class/net")
        .into_iter()
        .flatten()
        .flatten()
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        let dir = format!("/sys/class/net/{name}");
        facts.add(
            format!("interface/{name}"),
            format!(
                "MTU {}, {}",
                read(format!("{dir}/mtu")),
                read(format!("{dir}/operstate"))
            ),
        );
    }
    for name in [
        "ipv4/ip_unprivileged_port_start",
        "ipv4/ping_group_range",
        "ipv4/ip_forward",
        "ipv4/ip_local_port_range",
        "ipv4/tcp_keepalive_time",
        "ipv6/conf/all/disable_ipv6",
        "ipv6/conf/lo/disable_ipv6",
        "core/somaxconn",
    ] {
        let value = read(format!("/proc/sys/net/{name}"));
        facts.add(
            format!("sysctl/{name}"),
            value.split_whitespace().collect::<Vec<_>>().join(" "),
        );
    }
}
