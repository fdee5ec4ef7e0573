//! The integration tests of this crate. They share one binary, which builds faster than one binary per file.

mod bounds;
mod model;
mod rules;
