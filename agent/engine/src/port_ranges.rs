//! Chooses the host port of a binding that allows a range, as in `-p 8000-8010:80`. Pure.

use std::collections::BTreeSet;

use swarm_proto::v1::PublishedBinding;

/// Sets `bound_port` of each binding that has a range and no port yet, to the lowest port that may
/// be free. `others` are the bindings of other containers, and `refused` the ports that the host
/// has reported as in use.
///
/// # Errors
/// Returns the first binding whose range has no port left.
pub(crate) fn choose(
    ports: &mut [PublishedBinding],
    others: &[PublishedBinding],
    refused: &BTreeSet<u32>,
) -> Result<(), PublishedBinding> {
    for at in 0..ports.len() {
        let port = &ports[at];
        if !needs_choice(port) {
            continue;
        }
        let own = ports.iter().filter(|other| may_collide(port, other));
        let own = own.map(|other| match (other.bound_port, other.host_port_end) {
            (0, 0) => other.host_port,
            (bound, _) => bound,
        });
        let others = others.iter().filter(|other| may_collide(port, other));
        let taken: BTreeSet<u32> = others.map(|other| other.bound_port).chain(own).collect();
        let mut range = port.host_port.max(1)..=port.host_port_end;
        let free = range.find(|number| !taken.contains(number) && !refused.contains(number));
        ports[at].bound_port = free.ok_or_else(|| port.clone())?;
    }
    Ok(())
}

/// Whether the binding has a range and no port from it yet.
pub(crate) fn needs_choice(port: &PublishedBinding) -> bool {
    port.host_port_end != 0 && port.bound_port == 0
}

/// Whether two bindings would conflict if they had the same port number.
fn may_collide(one: &PublishedBinding, other: &PublishedBinding) -> bool {
    let is_any = |port: &PublishedBinding| matches!(&*port.host_address, "" | "0.0.0.0" | "::");
    one.protocol == other.protocol
        && (is_any(one) || is_any(other) || one.host_address == other.host_address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binding(host_port: u32, host_port_end: u32, bound_port: u32) -> PublishedBinding {
        PublishedBinding {
            host_port,
            host_port_end,
            bound_port,
            ..PublishedBinding::default()
        }
    }

    #[test]
    fn each_range_gets_its_lowest_free_port() {
        let range = || binding(8000, 8004, 0);
        let mut ports = [range(), range(), binding(8002, 0, 0)];
        choose(&mut ports, &[binding(0, 0, 8000)], &[8001].into()).unwrap();
        assert_eq!(ports.map(|port| port.bound_port), [8003, 8004, 0]);
    }

    #[test]
    fn an_exhausted_range_is_an_error() {
        let mut ports = [binding(8000, 8001, 0)];
        let chosen = choose(&mut ports, &[], &[8000, 8001].into());
        assert_eq!(chosen, Err(binding(8000, 8001, 0)));
    }
}
