//! Inputs of hostile sizes.
