//! Whom a node follows: servers, epochs, roots, and what workers claim.
