//! Tests of the data plane against the real kernel. Each "host" is a network namespace; needs root.

#![allow(clippy::disallowed_methods, reason = "tests may panic")]

mod bridges;
mod dns;
mod drain;
mod failover;
mod forwarding;
mod ingress;
mod ipv6;
mod lab;
mod listeners;
mod proxy;
mod repair;
mod replies;
mod traffic;
mod tunnel;
