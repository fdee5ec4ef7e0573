//! The `operations!` macro, and the table that it generates.

use super::Requirement;
use crate::state::AdminState;
use axum::Router;
use std::sync::Arc;

/// The operations on one resource.
pub(super) struct OperationTable {
    /// The method, route and requirement of each operation.
    pub(super) requirements: &'static [(&'static str, &'static str, Requirement)],
    pub(super) add_routes: fn(Router<Arc<AdminState>>) -> Router<Arc<AdminState>>,
    /// Adds the operations to the OpenAPI document.
    #[cfg(feature = "openapi")]
    pub(super) describe: fn(&mut crate::openapi::Document),
}

macro_rules! requirement {
    (Anyone) => {
        super::Requirement { role: None, action: None }
    };
    ($role:ident) => {
        super::Requirement { role: Some($crate::model::Role::$role), action: None }
    };
    ($role:ident $action:literal) => {
        super::Requirement { role: Some($crate::model::Role::$role), action: Some($action) }
    };
}

/// Defines the constant `TABLE` in a submodule of `operations`. The documentation of `operations` describes the syntax.
macro_rules! operations {
    ($($path:literal in $tag:ident {$(
        $(#[doc = $about:literal])+
        $method:ident $id:ident = $handler:path {
            role = $role:ident $(, audit = $action:literal)?;
            $(sort = $columns:expr;)?
            $($status:literal $(: $body:ty)? => $meaning:expr,)+
        }
    )+})+) => {
        pub(super) const TABLE: super::OperationTable = super::OperationTable {
            requirements: &[$($((stringify!($method), $path, requirement!($role $($action)?)),)+)+],
            add_routes: |router| router$(.route($path, axum::routing::MethodRouter::new()$(.$method($handler))+))+,
            #[cfg(feature = "openapi")]
            describe: |document| {$($(
                let mut operation = document.operation(stringify!($method), $path, $handler);
                $(operation.set_sort_columns($columns);)?
                $(operation.add_response($status, $meaning); $(operation.set_response_body::<$body>($status);)?)+
                operation.finish(stringify!($id), stringify!($tag), concat!($($about),+));
            )+)+},
        };
    };
}
