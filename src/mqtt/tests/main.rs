//! The integration tests of this crate. They share one binary, which builds faster than one binary per file.

mod codec;
mod field_cases;
mod rules;
#[allow(clippy::unwrap_used, unreachable_pub)]
mod strategies;
mod topics;
