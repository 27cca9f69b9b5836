//! Test harness for whole clusters on one machine, with network namespaces and fault injection.
//!
//! [`lab`] makes and removes the hosts; `deploy/lab` is its command line, and
//! the cluster tests and benches use it as a library, through [`cluster`].

pub mod acme_ca;
#[cfg(feature = "measure")]
pub mod bench;
#[cfg(feature = "measure")]
pub mod bug_injection;
pub mod capture;
pub mod cluster;
pub mod compare;
#[cfg(feature = "measure")]
mod cpu_load;
pub mod engine;
#[cfg(feature = "measure")]
pub mod false_alarms;
pub mod faults;
pub mod lab;
#[cfg(feature = "measure")]
pub mod linearizability;
pub mod load;
pub mod machines;
#[cfg(feature = "measure")]
pub mod operator;
pub mod s3;
#[cfg(feature = "measure")]
pub mod steady_load;
pub mod visitor;
pub mod webhook;
