//! Nothing in use is deleted.
