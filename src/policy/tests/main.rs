//! The integration tests of this crate. They share one binary, which builds faster than one each.

#![allow(deprecated, reason = "these tests also cover the released functions")]
mod acl;
mod loops;
mod rules;
mod typos;
