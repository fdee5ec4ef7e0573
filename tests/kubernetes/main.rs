//! The Helm chart, the plain manifests and the release workflow. `make test-kubernetes` runs the ignored tests, which
//! need a Kubernetes control plane.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod chart;
mod clients;
mod control_plane;
mod kubelet;
mod manifests;
mod manual;
mod objects;
#[path = "../manual/pages.rs"]
#[expect(dead_code, reason = "only one page is read here")]
mod pages;
mod pods;
mod release;
#[path = "../manual/sandbox.rs"]
#[expect(dead_code, reason = "the tests of the manual use the rest")]
mod sandbox;
mod tools;

use nightjar_test_support as support;
