//! Resolves `--advertise-addr`, `--listen-addr` and `--data-path-addr` into a node's settings. Pure.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use swarm_proto::v1::NodeAddresses;

use crate::address::{self, AddressError, LocalAddress, Origin, has_port, is_container_bridge};
use crate::settings::{Nat, Settings};

/// Resolves the flags against the host's `local` addresses. `hints` are local addresses to use where
/// the flags leave the choice open, best first.
pub(crate) fn resolve(
    flags: &NodeAddresses,
    local: &[LocalAddress],
    hints: &[IpAddr],
) -> Result<Settings, AddressError> {
    let mut listen = address::listen(&flags.listen_addr, local)?;
    let usable = |hint: &IpAddr| {
        let is_usable =
            |one: &&LocalAddress| one.addr == *hint && !is_container_bridge(&one.interface);
        local.iter().find(is_usable)
    };
    let hinted = [listen.ip()].iter().chain(hints).find_map(usable);
    let candidates = hinted.map_or(local, std::slice::from_ref);
    let mut advertise = if flags.advertise_addr.is_empty() {
        address::advertise("", candidates)?
    } else {
        address::advertise(&flags.advertise_addr, local)?
    };
    let advertise_from = address::origin(&flags.advertise_addr, advertise.ip(), local);
    let is_local = advertise_from.is_some() || advertise.ip().is_loopback();
    match (
        has_port(&flags.advertise_addr),
        has_port(&flags.listen_addr),
    ) {
        (false, _) => advertise.set_port(listen.port()),
        // Only a NAT can forward the advertised port to another one.
        (true, false) if is_local => listen.set_port(advertise.port()),
        (true, _) => {}
    }
    if advertise.port() == 0 || listen.port() == 0 {
        return Err(AddressError::PortZero);
    }
    // Docker clients send 0.0.0.0 to mean all addresses of both families.
    if advertise.is_ipv6() && listen.ip().is_unspecified() {
        listen.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    let given = match flags.data_path_addr.as_str() {
        "" => None,
        text => Some(address::advertise(text, local)?.ip()),
    };
    let (data_path, data_path_from, nat) = match given {
        None if is_local => (advertise.ip(), advertise_from.clone(), None),
        Some(addr) if is_local || addr != advertise.ip() => {
            let origin = address::origin(&flags.data_path_addr, addr, local);
            if origin.is_none() && !addr.is_loopback() {
                return Err(AddressError::NotLocal { addr });
            }
            (addr, origin, None)
        }
        _ => {
            let (addr, origin) = behind_nat(advertise, candidates)?;
            let nat = given.map_or(Nat::OutsideSubnet, |_| Nat::Always);
            // A tunnel cannot begin in one address family and end in the other.
            (
                addr,
                origin,
                (addr.is_ipv4() == advertise.is_ipv4()).then_some(nat),
            )
        }
    };
    let mut settings = Settings::new(advertise, listen, data_path, Vec::new());
    settings.advertise_from = advertise_from;
    settings.data_path_from = data_path_from;
    settings.nat = nat;
    Ok(settings)
}

/// Selects the only candidate for the local end of a NAT whose other end is `public`.
fn behind_nat(
    public: SocketAddr,
    candidates: &[LocalAddress],
) -> Result<(IpAddr, Option<Origin>), AddressError> {
    let mut same_family = candidates.to_vec();
    same_family.retain(|one| one.addr.is_ipv4() == public.is_ipv4());
    let found =
        address::advertise("", &same_family).or_else(|_| address::advertise("", candidates));
    let addr = found
        .map_err(|_| AddressError::NoDataPath { addr: public.ip() })?
        .ip();
    Ok((addr, address::origin("", addr, candidates)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &[(&str, &str)] = &[
        ("eth0", "10.0.0.5"),
        ("eth0", "fd00::5"),
        ("docker0", "172.17.0.1"),
    ];
    const TWO: &[(&str, &str)] = &[("eth0", "10.0.0.5"), ("eth1", "10.9.0.5")];

    fn resolved(
        flags: [&str; 3],
        host: &[(&str, &str)],
        hint: &str,
    ) -> Result<Settings, AddressError> {
        let [advertise_addr, listen_addr, data_path_addr] = flags.map(str::to_owned);
        let flags = NodeAddresses {
            advertise_addr,
            listen_addr,
            data_path_addr,
        };
        let local = host.iter().map(|(interface, addr)| LocalAddress {
            interface: (*interface).to_owned(),
            addr: addr.parse().unwrap(),
        });
        resolve(
            &flags,
            &local.collect::<Vec<_>>(),
            hint.parse().ok().as_slice(),
        )
    }

    #[test]
    fn a_port_in_one_flag_applies_to_the_other() {
        for (advertise, listen, host, expected) in [
            (
                "10.0.0.5",
                "0.0.0.0:2400",
                ONE,
                "10.0.0.5:2400 0.0.0.0:2400",
            ),
            ("", "0.0.0.0:2400", ONE, "10.0.0.5:2400 0.0.0.0:2400"),
            ("eth0", "eth0:2400", ONE, "10.0.0.5:2400 10.0.0.5:2400"),
            ("fd00::5", "[::]:2400", ONE, "[fd00::5]:2400 [::]:2400"),
            ("", "10.9.0.5:2400", TWO, "10.9.0.5:2400 10.9.0.5:2400"),
            ("eth0:2400", "", ONE, "10.0.0.5:2400 0.0.0.0:2400"),
            (
                "203.0.113.7",
                "0.0.0.0:2400",
                ONE,
                "203.0.113.7:2400 0.0.0.0:2400",
            ),
            // A NAT forwards the advertised port.
            ("203.0.113.7:99", "", ONE, "203.0.113.7:99 0.0.0.0:2377"),
            (
                "203.0.113.7:99",
                "0.0.0.0:2400",
                ONE,
                "203.0.113.7:99 0.0.0.0:2400",
            ),
        ] {
            let found = resolved([advertise, listen, ""], host, "").unwrap();
            assert_eq!(
                format!("{} {}", found.advertise_addr, found.listen_addr),
                expected
            );
        }
        assert_eq!(
            resolved(["", "0.0.0.0:0", ""], ONE, ""),
            Err(AddressError::PortZero)
        );
    }

    #[test]
    fn an_address_behind_nat_needs_a_second_flag_only_if_the_host_gives_no_hint() {
        let (public, outside) = ("203.0.113.7", Some(Nat::OutsideSubnet));
        for (flags, host, hint, data_path, nat) in [
            ([public, "", ""], ONE, "", "10.0.0.5", outside),
            ([public, "", ""], ONE, "172.17.0.1", "10.0.0.5", outside),
            (["2001:db8::7", "", ""], ONE, "", "fd00::5", outside),
            (["2001:db8::7", "", ""], TWO, "10.9.0.5", "10.9.0.5", None),
            ([public, "", ""], TWO, "10.9.0.5", "10.9.0.5", outside),
            ([public, "eth1", ""], TWO, "10.0.0.5", "10.9.0.5", outside),
            ([public, "", "eth1"], TWO, "10.0.0.5", "10.9.0.5", None),
            ([public, "", public], ONE, "", "10.0.0.5", Some(Nat::Always)),
        ] {
            let found = resolved(flags, host, hint).unwrap();
            assert_eq!(
                (found.data_path_addr.to_string().as_str(), found.nat),
                (data_path, nat),
                "{flags:?}"
            );
        }
        for flags in [[public, "", ""], [public, "", "203.0.113.8"]] {
            let error = resolved(flags, TWO, "").unwrap_err().to_string();
            assert!(error.contains("--data-path-addr"), "{error}");
        }
    }
}
