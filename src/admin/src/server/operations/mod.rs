//! The public API operations, in one table per resource. The router, the role checks and the OpenAPI document are
//! generated from these tables.
//!
//! ```text
//! "/path/{parameter}" in tag {
//!     /// The summary. Further sentences are the description.
//!     method operation_id = handler {
//!         role = the lowest role that may call it, audit = "its action in the audit log, if it changes anything";
//!         sort = the columns that `?sort=` takes, if it does;
//!         status => what it means,
//!         status: type of the body => what it means,
//!     }
//! }
//! ```
//!
//! Query parameters and the request body are derived from the handler's arguments. The body of a 200 response is the
//! handler's return type, and is named here only if that type is a bare `Response`. Errors use `ErrorBody`. `openapi`
//! adds the responses common to all operations, such as 401. After a change, run `make openapi`.

#[macro_use]
mod table;

mod accounts;
mod bridges;
mod clients;
mod cluster;
mod diagnostics;
#[cfg(feature = "openapi")]
pub(crate) mod meanings;
mod messages;
mod monitoring;
mod node;
mod queues;
mod streams;
mod users;

use crate::model::Role;
use crate::state::AdminState;
use axum::Router;
use axum::http::Method;
use std::sync::Arc;
use table::OperationTable;

const OPERATION_TABLES: &[OperationTable] = &[
    accounts::TABLE,
    bridges::TABLE,
    clients::TABLE,
    cluster::TABLE,
    diagnostics::TABLE,
    messages::TABLE,
    monitoring::TABLE,
    node::TABLE,
    queues::TABLE,
    streams::TABLE,
    users::TABLE,
];

/// The path of the MQTT console's WebSocket. No table of operations lists this path.
pub(crate) const CONSOLE_PATH: &str = "/mqtt";

/// The role that an operation requires, and the action under which the audit log records the operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requirement {
    /// The lowest role that may call the operation. `None` if the operation is public.
    pub(crate) role: Option<Role>,
    /// The action in the audit log.
    pub(crate) action: Option<&'static str>,
}

impl Requirement {
    /// The requirement for a method and a route pattern. A route that no table lists needs an administrator, except for
    /// GET requests and the console.
    pub(crate) fn of(method: &Method, route: &str) -> Self {
        let method = if method == Method::HEAD { &Method::GET } else { method };
        let matches =
            |(name, path, _): &&(&str, &str, Self)| *path == route && method.as_str().eq_ignore_ascii_case(name);
        match requirements().find(matches) {
            Some((.., requirement)) => *requirement,
            None if route == CONSOLE_PATH => Self { role: Some(Role::Operator), action: Some("console") },
            None if method == Method::GET => Self { role: Some(Role::Viewer), action: None },
            None => Self { role: Some(Role::Administrator), action: None },
        }
    }
}

/// The method, route and requirement of each operation.
fn requirements() -> impl Iterator<Item = &'static (&'static str, &'static str, Requirement)> {
    OPERATION_TABLES.iter().flat_map(|table| table.requirements)
}

/// Builds the router for all operations.
pub(crate) fn routes() -> Router<Arc<AdminState>> {
    OPERATION_TABLES.iter().fold(Router::new(), |router, table| (table.add_routes)(router))
}

/// Adds all operations to the OpenAPI document.
#[cfg(feature = "openapi")]
pub(crate) fn describe_all_operations(document: &mut crate::openapi::Document) {
    OPERATION_TABLES.iter().for_each(|table| (table.describe)(document));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::public_paths::PUBLIC_PATHS;

    #[test]
    fn a_monitor_may_call_no_operation_that_returns_a_payload() {
        /// Whether a schema has a field for a payload. `payload_bytes` is only a size.
        fn has_payload(document: &serde_json::Value, schema: &serde_json::Value) -> bool {
            let is_payload = |name: &str| name.starts_with("payload") && name != "payload_bytes";
            let target = schema["$ref"].as_str().and_then(|path| document.pointer(&path[1..]));
            let mut members = schema.as_object().into_iter().flatten();
            members.any(|(name, member)| is_payload(name) || has_payload(document, member))
                || schema.as_array().into_iter().flatten().chain(target).any(|other| has_payload(document, other))
        }
        let document = crate::server::routes::document();
        let returns_payload =
            |method: &str, path: &str| has_payload(&document, &document["paths"][path][method]["responses"]);
        assert!(returns_payload("get", "/api/v1/retained"));
        for (method, path, requirement) in requirements().filter(|(method, path, _)| returns_payload(method, path)) {
            assert!(requirement.role > Some(Role::Monitor), "{method} {path}");
        }
    }

    #[test]
    fn a_monitor_may_read_every_section_of_a_support_bundle() {
        use crate::api::support_bundle::{NODE_SECTIONS, SHARED_SECTIONS};
        for section in NODE_SECTIONS.iter().chain(&SHARED_SECTIONS) {
            assert_eq!(
                Requirement::of(&Method::GET, &format!("/api/v1/{section}")).role,
                Some(Role::Monitor),
                "{section}"
            );
        }
    }

    #[test]
    fn every_change_needs_an_operator_and_is_audited() {
        for (method, path, Requirement { role, action }) in requirements() {
            assert_eq!(role.is_none(), PUBLIC_PATHS.contains(path), "{method} {path}");
            // The login handlers write their own audit entries.
            if *method != "get" && role.is_some() {
                assert!(action.is_some() || path.ends_with("/preview"), "{method} {path} needs an audit action");
                assert!(*role > Some(Role::Viewer) || *path == "/api/v1/login/password", "{method} {path}");
            }
        }
    }
}
