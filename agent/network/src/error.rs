//! The error type of the data plane.

/// An error of the data plane.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// A published port is in use on this host.
    #[error("port {port} is already in use on this node{}", used_by(.program))]
    PortTaken {
        /// Host port.
        port: u32,
        /// The process that uses the port; empty if unknown.
        program: String,
    },
    /// A port is published on an address that this host does not have at the moment.
    #[error("cannot publish a port on {0}: this host has no such address")]
    NoHostAddress(std::net::IpAddr),
    /// A bridge's subnet is in use on this host already.
    #[error("Pool overlaps with other one on this address space")]
    PoolOverlaps,
    /// The requested address belongs to another container or to the bridge.
    #[error("Address already in use")]
    AddressTaken,
    /// A bridge cannot be removed while containers are attached to it.
    #[error("network {0} has active endpoints")]
    InUse(String),
    /// A network's or sandbox's configuration is invalid, or conflicts with the host's.
    #[error("{0}")]
    Invalid(String),
    /// A kernel call failed.
    #[error("failed to {step}: {reason}")]
    Kernel {
        /// The failed operation and its object: "create vxlan link of network 3k2…".
        step: String,
        /// The kernel's error message.
        reason: String,
    },
}

fn used_by(program: &str) -> String {
    match program {
        "" => String::new(),
        program => format!(" by {program}"),
    }
}

/// Returns a closure that wraps an error in [`NetworkError::Kernel`], naming the failed step.
pub fn failed_to<E: std::fmt::Display>(step: impl Into<String>) -> impl FnOnce(E) -> NetworkError {
    let step = step.into();
    move |error| NetworkError::Kernel {
        step,
        reason: error.to_string(),
    }
}

/// Records `next` unless `result` already holds an error, for loops that continue after failures.
pub fn keep_first_error(result: &mut Result<(), NetworkError>, next: Result<(), NetworkError>) {
    if result.is_ok() {
        *result = next;
    }
}
