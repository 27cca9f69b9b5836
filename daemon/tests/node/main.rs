//! Tests of a whole node in this process. They share one program, which links the whole daemon.

mod compat;
mod docker;
mod leaving;
