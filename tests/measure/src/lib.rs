//! The benchmarks, and the comparisons with Docker. The scripts in `tests/` build their programs.

pub mod bench;
pub mod compare;
