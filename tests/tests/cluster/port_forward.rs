//! `swarm port-forward`.
