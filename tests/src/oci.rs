//! Builds test images and image archives, and reads them independently of the product.

pub mod archive;
pub mod images;
pub mod samples;
