//! Checks of the manual, the crate graph and the tour.

mod architecture;
mod docs;
mod tour;
