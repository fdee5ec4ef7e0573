//! Derives an operation's parameters and bodies from the signature of its handler.

use super::Operation;
use super::bodies::Body;
use crate::api::health::HealthReport;
use crate::http::response::{ApiError, Json, Name, NameQuery, Query};
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use schemars::JsonSchema;

/// A request handler whose parameter types are the tuple `Arguments`.
pub(crate) trait Handler<Arguments> {
    fn describe(operation: &mut Operation<'_>);
}

macro_rules! handlers {
    () => {};
    ($first:ident $($rest:ident)*) => {
        impl<H, R, $first: Argument, $($rest: Argument),*> Handler<($first, $($rest),*)> for H
        where
            H: FnOnce($first, $($rest),*) -> R,
            R: Future<Output: Returned>,
        {
            fn describe(operation: &mut Operation<'_>) {
                $first::describe(operation);
                $($rest::describe(operation);)*
                R::Output::describe(operation);
            }
        }

        handlers!($($rest)*);
    };
}

handlers!(A1 A2 A3 A4 A5 A6 A7 A8);

/// An argument of a handler.
pub(crate) trait Argument {
    fn describe(_: &mut Operation<'_>) {}
}

impl<T: JsonSchema> Argument for Query<T> {
    fn describe(operation: &mut Operation<'_>) {
        operation.parameters.extend(operation.document.schemas.query_parameters::<T>());
    }
}

impl<T: JsonSchema> Argument for Json<T> {
    fn describe(operation: &mut Operation<'_>) {
        operation.request = Some(T::content(&mut operation.document.schemas.requests));
    }
}

impl Argument for Name {
    fn describe(operation: &mut Operation<'_>) {
        Query::<NameQuery>::describe(operation);
    }
}

impl<T> Argument for Path<T> {}
impl<T> Argument for State<T> {}
impl<T> Argument for Extension<T> {}
impl<T> Argument for Option<Extension<T>> {}
impl Argument for Uri {}
impl Argument for HeaderMap {}

/// The return type of a handler.
pub(crate) trait Returned {
    fn describe(_: &mut Operation<'_>) {}
}

impl<T: JsonSchema> Returned for Json<T> {
    fn describe(operation: &mut Operation<'_>) {
        operation.success_content = Some(T::content(&mut operation.document.schemas.responses));
    }
}

impl<T: Returned> Returned for Result<T, ApiError> {
    fn describe(operation: &mut Operation<'_>) {
        T::describe(operation);
    }
}

impl Returned for HealthReport {}
impl Returned for Response {}
impl Returned for StatusCode {}
