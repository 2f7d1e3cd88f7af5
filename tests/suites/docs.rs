//! The commands and recipes in the documentation, run as a reader would copy them.

pub(crate) mod cookbook;
mod tutorials;
