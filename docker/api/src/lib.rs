//! Types of the Docker Engine API, and their conversions from and to the protobuf model. No I/O.
//!
//! The server, the CLI and the dashboard all use these types, so they print the same JSON.
//!
//! The generated `bollard-stubs` types do not fit. They describe only the newest API version and
//! lack fields that clients of older ones read, such as `NetworkSettings.IPAddress` and a network's
//! `Containers`. They also cannot write `null`, sort keys as Docker does, or carry extra fields.

pub mod common;
pub mod decode;
pub mod engine;
pub mod import;
pub mod lossless;
pub mod ordered_map;
pub mod serialize;
pub mod swarm;
pub mod time;
