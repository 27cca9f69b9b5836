//! Makes `cargo test -p CRATE` use the artifacts of `cargo test --workspace`.
//!
//! Cargo builds a library with the features that the selected crates ask for, so each selection
//! would compile its own copy of most libraries. Every crate has this one as a dev-dependency, and
//! its manifest asks for the features of the whole workspace. It has no code, and no effect on a
//! release.
