//! What people do with the files of their containers: copies in and out, what has changed, volumes that are filled.

pub(crate) mod changes;
pub(crate) mod pack;
pub(crate) mod view;
