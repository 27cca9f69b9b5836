use proptest::prelude::*;

use super::*;

fn bridge(prefix: u8) -> Bridge {
    let addr = Ipv4Net::new([172, 18, 0, 1].into(), prefix).unwrap();
    Bridge::new(BridgePlan::gateway(addr, 1500), 1)
}

fn anywhere() -> BridgeAttachment {
    BridgeAttachment::on(gateway_id())
}

fn owner(name: &str) -> Owner {
    Owner::Task(name.into())
}

proptest! {
    #[test]
    fn leases_are_unique_and_inside_the_subnet(
        prefix in 24u8..=29,
        steps in proptest::collection::vec((any::<bool>(), 0u8..40), 0..200),
    ) {
        let mut bridge = bridge(prefix);
        let net = bridge.plan.addr;
        for (take, task) in steps {
            let owner = owner(&task.to_string());
            if !take {
                bridge.leases.remove(&owner);
                continue;
            }
            let room = (1usize << (32 - prefix)) - 3;
            let full = bridge.leases.len() >= room && !bridge.leases.contains_key(&owner);
            match bridge.lease(&owner, &anywhere()) {
                Ok(Lease { addr, .. }) => {
                    prop_assert!(net.contains(&addr));
                    prop_assert!(addr != net.addr());
                    prop_assert!(addr != net.network() && addr != net.broadcast());
                    let holders = bridge.leases.values().filter(|held| held.addr == addr).count();
                    prop_assert_eq!(holders, 1);
                }
                Err(_) => prop_assert!(full, "{} of {room}", bridge.leases.len()),
            }
        }
    }
}

#[test]
fn a_released_address_is_not_reused_immediately() {
    let mut bridge = bridge(24);
    let (one, two) = (owner("one"), owner("two"));
    let first = bridge.lease(&one, &anywhere()).unwrap();
    assert_eq!(first.addr, Ipv4Addr::new(172, 18, 0, 2));
    bridge.leases.remove(&one);
    assert_ne!(bridge.lease(&two, &anywhere()).unwrap().addr, first.addr);
}

#[test]
fn a_requested_address_is_leased_only_once() {
    let mut bridge = bridge(24);
    let at = |last| BridgeAttachment {
        addr: Some([172, 18, 0, last].into()),
        ..anywhere()
    };
    let (one, two) = (owner("one"), owner("two"));
    assert_eq!(bridge.lease(&one, &at(9)).unwrap().addr.octets()[3], 9);
    assert_eq!(bridge.lease(&one, &at(9)).unwrap().addr.octets()[3], 9);
    for taken in [at(9), at(1)] {
        let refused = bridge.lease(&two, &taken);
        assert!(matches!(refused, Err(NetworkError::AddressTaken)));
    }
    let elsewhere = BridgeAttachment {
        addr: Some([10, 0, 0, 1].into()),
        ..anywhere()
    };
    assert!(matches!(
        bridge.lease(&two, &elsewhere),
        Err(NetworkError::Invalid(_))
    ));
}
