//! Tests that span the files of this module.

mod tls;
