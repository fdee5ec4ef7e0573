//! The integration tests of this crate. They share one binary, which builds faster than one each.

mod acl;
mod loops;
mod requests;
mod rules;
mod typos;
