//! Tests of `overlay.rs`.

use proptest::prelude::*;

use super::*;

fn endpoint(addr: u8, vtep: u8, ready: bool, draining: bool) -> EndpointEntry {
    EndpointEntry {
        addr: format!("10.0.1.{addr}/24"),
        vtep: format!("192.0.2.{vtep}"),
        vni: 4096,
        ready,
        draining,
        ..Default::default()
    }
}

fn here() -> IpAddr {
    [192, 0, 2, 1].into()
}

fn rows() -> impl Strategy<Value = Vec<EndpointEntry>> {
    proptest::collection::vec(
        (0u8..8, 0u8..8, 0..3, 1u8..4, any::<[bool; 2]>()).prop_map(
            |(addr, addr6, families, vtep, [ready, draining])| {
                let (row, addr6) = (
                    endpoint(addr, vtep, ready, draining),
                    format!("fd00::{addr6}/64"),
                );
                match families {
                    0 => row,
                    1 => EndpointEntry { addr6, ..row },
                    _ => EndpointEntry { addr: addr6, ..row },
                }
            },
        ),
        0..12,
    )
}

proptest! {
    #[test]
    fn steps_lead_from_the_old_table_to_the_new(old in rows(), new in rows()) {
        let (old, new) = (Forwarding::plan(&old, here()), Forwarding::plan(&new, here()));
        let mut now = old.clone();
        for step in old.changes(&new) {
            now.take(step);
        }
        prop_assert_eq!(&now, &new);
        prop_assert!(new.changes(&new).is_empty());
    }

    #[test]
    fn nothing_is_sent_to_this_node_itself(rows in rows()) {
        let plan = Forwarding::plan(&rows, here());
        prop_assert!(plan.0.values().all(|(vtep, _)| *vtep != here()));
    }
}

#[test]
fn removing_the_old_row_of_a_moved_address_changes_nothing() {
    let (old, new) = (endpoint(5, 2, false, true), endpoint(5, 3, true, false));
    let both = Forwarding::plan([&old, &new], here());
    assert_eq!(both, Forwarding::plan([&new, &old], here()));
    assert!(both.changes(&Forwarding::plan([&new], here())).is_empty());
}

#[test]
fn the_old_rows_ipv6_address_does_not_redirect_a_moved_endpoint() {
    let with = |addr6: &str, row| EndpointEntry {
        addr6: addr6.into(),
        ..row
    };
    let old = with("fd00::1/64", endpoint(5, 2, false, true));
    for vtep in [1, 3] {
        let new = with("fd00::2/64", endpoint(5, vtep, true, false));
        assert_eq!(
            Forwarding::plan([&old, &new], here()),
            Forwarding::plan([&new], here())
        );
    }
}

#[test]
fn the_mac_is_derived_from_the_ip_address() {
    let mac = |addr: &str| mac_of(addr.parse().unwrap());
    assert_eq!(mac("10.0.1.255"), [0x02, 0x42, 10, 0, 1, 255]);
    assert_ne!(mac("fd00::2"), mac("fd01::2"));
    assert_ne!(mac("fd00::2"), mac("fd00::3"));
}

#[test]
fn invalid_rows_are_skipped() {
    let mut bad = endpoint(1, 2, true, false);
    bad.addr = "nonsense".into();
    let mut far = endpoint(2, 2, true, false);
    far.vtep = "::1".into();
    assert_eq!(
        Forwarding::plan([&bad, &far], here()),
        Forwarding::default()
    );
}
