//! Tests of `node.rs`.

use super::*;

#[test]
fn a_remote_without_a_port_gets_the_default_one() {
    assert_eq!(with_port("10.0.0.1"), "10.0.0.1:2377");
    assert_eq!(with_port("10.0.0.1:99"), "10.0.0.1:99");
    assert_eq!(with_port("manager"), "manager:2377");
    assert_eq!(with_port("manager:99"), "manager:99");
    assert_eq!(with_port("::1"), "[::1]:2377");
}
