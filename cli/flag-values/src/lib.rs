//! Parsers for structured flag values, shared by the service commands, `run` and the Compose loader.
//!
//! The parsers check syntax only; [`swarm_proto::validate`] has the rules for the parsed values.
//! Syntax that the server also parses, such as tmpfs options, is in [`swarm_proto`].

mod csv;
mod environment;
mod file;
mod gpus;
mod host;
mod keyword;
mod mount;
mod network;
mod pairs;
mod placement;
mod port;
mod restart;
mod route;
mod text_file;
mod units;
mod words;

pub use csv::fields as csv_fields;
pub use environment::{home_dir, variable};
pub use file::file_reference;
pub use gpus::{gpu_request, gpus};
pub use host::{
    capabilities, device, gpu, memory_swap, seccomp_option, security_option, service_device, ulimit,
};
pub use keyword::{keyword, one_of};
pub use mount::mount;
pub use network::{NetworkField, extra_host, network, network_fields};
pub use pairs::{env, env_file, key_value, key_values};
pub use placement::{generic_resources, preference};
pub use port::{protocol, publish};
pub use restart::{restart_policy, silence};
pub use route::{route, route_field};
pub use swarm_text::{Decoded, lines, numbered_lines};
pub use text_file::{optional_text_file, secret_file, secret_file_name, text_file};
pub use units::{parse_cpus, parse_duration, parse_size};
pub use words::words;

/// Parses every value of a repeated flag.
pub fn each<T>(
    texts: &[String],
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    texts.iter().map(|text| parse(text)).collect()
}

#[cfg(test)]
mod tests;
