//! A client for S3-compatible storage.
//!
//! An [`Address`] names a prefix in a bucket, and a [`Bucket`] lists, reads and deletes the objects
//! below it. An [`Upload`] and a [`Download`] stream one object each, in bounded memory. `rusty-s3`
//! signs the requests; `client` sends and repeats them.

mod address;
mod bucket;
mod client;
mod download;
mod error;
mod probe;
mod responses;
#[cfg(test)]
mod tests;
mod upload;
mod xml;

pub use self::address::{Address, SCHEME};
pub use self::bucket::Bucket;
pub use self::client::check_credentials;
pub use self::download::Download;
pub use self::responses::Object;
pub use self::upload::Upload;
