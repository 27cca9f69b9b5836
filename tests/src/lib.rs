//! Test harness for whole clusters on one machine, with network namespaces and fault injection.
//!
//! [`swarm_lab`] makes and removes the hosts; `deploy/lab` is its command line, and
//! the cluster tests and benches use it as a library, through [`cluster`].

pub mod acme_ca;
pub mod bug_injection;
pub mod capture;
pub mod cluster;
pub mod cpu_load;
pub mod engine;
pub mod false_alarms;
pub mod linearizability;
pub mod load;
pub mod machines;
pub mod oci;
pub mod operator;
pub mod s3;
pub mod steady_load;
pub mod visitor;
pub mod webhook;
