//! Tests that run the `swarm` program, against nodes in this process.

mod cluster;
mod compose_differential;
mod confirmations;
mod deploy;
mod failover;
mod invalid_input;
mod logout;
mod node;
mod other_nodes;
mod placement;
mod secret_inputs;
mod service_parity;
mod settings;
mod stack_files;
mod unreadable_inputs;
