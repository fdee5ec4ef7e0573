//! Generates the OpenAPI document from the tables in `operations`, the handlers' signatures and the types' doc
//! comments.
//!
//! Only `make openapi` builds this module. The product serves the generated file.

mod bodies;
mod handlers;
mod schemas;

pub(crate) use bodies::{AtNode, Binary, Commands, Lines, MessagePage, MetricsText, TraceEvent};

use crate::http::response::ErrorBody;
use crate::model::Role;
use crate::server::forward::NodeQuery;
use crate::server::operations;
use crate::server::operations::Requirement;
use crate::server::operations::meanings::PATH_PARAMETERS;
use crate::state::peers::is_forwardable;
use crate::state::public_paths::PUBLIC_PATHS;
use axum::http::Method;
use bodies::Body;
use handlers::Handler;
use schemas::Schemas;
use serde_json::{Map, Value, json};

const API_DESCRIPTION: &str = "Health checks, metrics and broker administration. Errors have the form `{\"error\": \"…\"}`. \
     Lists have the form `{\"items\": […], \"next\": …}`; pass `next` as `cursor=` until it is \
     `null`. In a cluster, `node=` forwards a request to another node. Authenticate with a token, \
     an API key or a login cookie. On the Unix socket, root and the broker's own user need none. \
     `x-role` is the lowest role that may call an operation.";

/// An error response that many operations share, regardless of their handlers.
struct CommonError {
    status: &'static str,
    /// The name of the response in the document's components.
    name: &'static str,
    meaning: &'static str,
    applies: fn(&Operation<'_>) -> bool,
}

const COMMON_ERRORS: &[CommonError] = &[
    CommonError {
        status: "400",
        name: "Unreadable",
        meaning: "A query parameter is missing, repeated or invalid, or the body is not valid JSON.",
        applies: |operation| {
            operation.request.is_some() || operation.parameters.iter().any(|parameter| parameter["in"] == "query")
        },
    },
    CommonError {
        status: "401",
        name: "NoToken",
        meaning: "The token is invalid, or a required token is missing.",
        applies: |_| true,
    },
    CommonError {
        status: "403",
        name: "ReadOnly",
        meaning: "The caller's role does not allow this operation.",
        applies: |operation| operation.required_role() > Some(Role::Viewer),
    },
    CommonError {
        status: "404",
        name: "UnknownNode",
        meaning: "`node` is not a member of the cluster.",
        applies: |operation| operation.is_forwardable(),
    },
    CommonError {
        status: "413",
        name: "TooLarge",
        meaning: "The body is too large: see `admin.max_body`.",
        applies: |operation| operation.request.is_some(),
    },
    CommonError {
        status: "415",
        name: "NotJson",
        meaning: "`Content-Type` is not `application/json`.",
        applies: |operation| operation.request.is_some(),
    },
    CommonError {
        status: "422",
        name: "WrongBody",
        meaning: "A field in the body is missing or has the wrong type.",
        applies: |operation| operation.request.is_some(),
    },
    CommonError {
        status: "502",
        name: "SilentNode",
        meaning: "The target node does not answer.",
        applies: |operation| operation.is_forwardable(),
    },
    CommonError {
        status: "default",
        name: "OtherError",
        meaning: "421: the API listens on loopback, and `Host` names another host. 422: `node` was given for a \
             request that cannot be forwarded. 500: an internal error occurred; see the broker's log. \
             504: the request timed out, but may still complete.",
        applies: |_| true,
    },
];

/// Generates the OpenAPI 3.1 document, with the placeholder `{version}` for the program's version.
///
/// # Panics
/// If a path parameter has no description, a sortable list has no `sort` parameter, or two schemas conflict.
#[must_use]
pub fn generate() -> Value {
    let mut document = Document { paths: json!({}), schemas: Schemas::new() };
    operations::describe_all_operations(&mut document);
    let Document { paths, mut schemas } = document;
    let content = ErrorBody::content(&mut schemas.responses);
    let response =
        |error: &CommonError| (error.name.to_owned(), json!({"description": error.meaning, "content": content}));
    let responses: Map<String, Value> = COMMON_ERRORS.iter().map(response).collect();
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Nightjar's admin API", "description": API_DESCRIPTION, "version": "{version}"},
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "responses": responses,
            "schemas": schemas.into_components(),
        },
    })
}

/// The document under construction.
pub(crate) struct Document {
    paths: Value,
    schemas: Schemas,
}

impl Document {
    /// Starts describing an operation, with the parameters and bodies that follow from its path and handler.
    pub(crate) fn operation<Arguments, H: Handler<Arguments>>(
        &mut self,
        method: &'static str,
        path: &'static str,
        _: H,
    ) -> Operation<'_> {
        let parameters = path.split('/').filter_map(|part| part.strip_circumfix('{', '}')).map(path_parameter);
        let (parameters, responses) = (parameters.collect(), json!({}));
        let mut operation =
            Operation { document: self, method, path, parameters, request: None, success_content: None, responses };
        H::describe(&mut operation);
        if operation.is_forwardable() {
            operation.parameters.extend(operation.document.schemas.query_parameters::<NodeQuery>());
        }
        operation
    }
}

fn path_parameter(name: &str) -> Value {
    let known = PATH_PARAMETERS.iter().find(|(known, _)| *known == name);
    let (_, about) = known.unwrap_or_else(|| panic!("{{{name}}} needs a line in PATH_PARAMETERS"));
    json!({"name": name, "in": "path", "required": true, "description": about, "schema": {"type": "string"}})
}

/// An operation under construction: one method of one path.
pub(crate) struct Operation<'d> {
    document: &'d mut Document,
    method: &'static str,
    path: &'static str,
    parameters: Vec<Value>,
    /// The schemas of the request body, by media type.
    request: Option<Value>,
    /// The schemas of the 200 response's body, if the handler's return type determines them.
    success_content: Option<Value>,
    responses: Value,
}

impl Operation<'_> {
    /// Whether `?node=` can forward the request to another node.
    fn is_forwardable(&self) -> bool {
        self.method.to_uppercase().parse::<Method>().is_ok_and(|method| is_forwardable(&method, self.path))
    }

    fn required_role(&self) -> Option<Role> {
        Requirement::of(&self.method.to_uppercase().parse().ok()?, self.path).role
    }

    /// Sets the allowed values of the query parameter `sort`.
    pub(crate) fn set_sort_columns(&mut self, columns: &[&str]) {
        let sort = self.parameters.iter_mut().find(|parameter| parameter["name"] == "sort");
        sort.unwrap_or_else(|| panic!("{} has no parameter `sort`", self.path))["schema"]["enum"] = json!(columns);
    }

    /// Adds a response with the default body for its status.
    pub(crate) fn add_response(&mut self, status: u16, meaning: &str) {
        let response = &mut self.responses[status.to_string()];
        response["description"] = meaning.into();
        let content = match status {
            200 => self.success_content.clone(),
            400.. => Some(ErrorBody::content(&mut self.document.schemas.responses)),
            _ => None,
        };
        if let Some(content) = content {
            response["content"] = content;
        }
    }

    /// Sets the body type of a response.
    pub(crate) fn set_response_body<T: Body>(&mut self, status: u16) {
        self.responses[status.to_string()]["content"] = T::content(&mut self.document.schemas.responses);
    }

    fn add_common_errors(&mut self) {
        for error in COMMON_ERRORS {
            if !(error.applies)(self) {
                continue;
            }
            let response = &mut self.responses[error.status];
            match response["description"].as_str() {
                Some(own) => response["description"] = format!("{own} Or: {}", error.meaning).into(),
                None => *response = json!({"$ref": format!("#/components/responses/{}", error.name)}),
            }
        }
    }

    /// Adds the operation to the document. The first sentence of `about` is its summary.
    pub(crate) fn finish(mut self, id: &str, tag: &str, about: &str) {
        self.add_common_errors();
        let role = self.required_role().map_or("anyone", Role::name);
        let mut operation = json!({"operationId": id, "tags": [tag], "summary": about.trim(), "x-role": role, "responses": self.responses});
        if let Some((summary, description)) = about.trim().split_once(". ") {
            (operation["summary"], operation["description"]) = (format!("{summary}.").into(), description.into());
        }
        if !self.parameters.is_empty() {
            operation["parameters"] = self.parameters.into();
        }
        if let Some(content) = self.request {
            operation["requestBody"] = json!({"required": true, "content": content});
        }
        // `admin.open_metrics` decides whether `/metrics` needs a token.
        if PUBLIC_PATHS.contains(&self.path) || self.path == "/metrics" {
            operation["security"] = json!([{}, {"token": []}]);
        }
        self.document.paths[self.path][self.method] = operation;
    }
}
