//! Common parts of all responses: JSON, errors as `{"error":"…"}`, lists in pages.

use crate::http::caller::Caller;
use crate::model::Missing;
use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nightjar_broker::inspect::Page;
use nightjar_broker::{CommitError, RequestError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Default page size.
const DEFAULT_PAGE_SIZE: usize = 100;
/// Maximum page size.
const MAX_PAGE_SIZE: usize = 1_000;
/// Proxies reject a response with long headers. The default limit of nginx is 4 KiB.
const MAX_WARNING_CHARACTERS: usize = 250;

/// The response header that reports a probable mistake in a request. It can be repeated.
pub const WARNING_HEADER: &str = "nightjar-warning";

/// Adds a [`WARNING_HEADER`]. Characters other than printable ASCII are escaped.
pub(crate) fn add_warning(headers: &mut HeaderMap, text: &str) {
    let escape = |next: char| if (' '..='~').contains(&next) { next.into() } else { next.escape_unicode().to_string() };
    if let Ok(value) = HeaderValue::try_from(text.chars().take(MAX_WARNING_CHARACTERS).map(escape).collect::<String>())
    {
        headers.append(WARNING_HEADER, value);
    }
}

/// The body of an error response.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ErrorBody {
    /// The error message.
    pub(crate) error: String,
    /// All errors, if the configuration is invalid.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(crate) mistakes: Option<Vec<String>>,
    /// The nodes that did not respond and may have the missing item.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub(crate) missing: Vec<Missing>,
    /// `true` if the request may have taken effect despite the error. Otherwise omitted.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub(crate) outcome_unknown: bool,
}

/// An error response.
#[derive(Debug)]
pub(crate) struct ApiError {
    status: StatusCode,
    body: ErrorBody,
}

/// The result of a handler.
pub(crate) type ApiResult<T> = Result<Json<T>, ApiError>;

impl ApiError {
    pub(crate) fn new(status: StatusCode, error: impl Into<String>) -> Self {
        let outcome_unknown = matches!(status, StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT);
        Self { status, body: ErrorBody { error: error.into(), outcome_unknown, ..ErrorBody::default() } }
    }

    pub(crate) fn with_outcome_unknown(mut self, is_unknown: bool) -> Self {
        self.body.outcome_unknown |= is_unknown;
        self
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.status
    }

    pub(crate) fn text(&self) -> &str {
        &self.body.error
    }

    pub(crate) fn not_found(what: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("no such {what}"))
    }

    /// Adds the unresponsive nodes that may have the requested item.
    pub(crate) fn with_missing_nodes(mut self, missing: Vec<Missing>) -> Self {
        for Missing { node, why } in &missing {
            self.body.error += &format!("; it may be on {node}, which {why}");
        }
        self.body.missing = missing;
        self
    }

    pub(crate) fn invalid(error: impl Into<String>) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, error)
    }

    pub(crate) fn invalid_config(mistakes: Vec<String>) -> Self {
        Self::with_mistakes("the configuration is invalid: nothing was changed", mistakes)
    }

    /// The error for a failed reload. Its text does not call the configuration file invalid, because the cause may be
    /// an address in use or a node that is not ready. Nor does it say that nothing was changed, because a failed reload
    /// still revokes passwords.
    pub(crate) fn not_reloaded(mistakes: Vec<String>) -> Self {
        Self::with_mistakes("the configuration is invalid or cannot be applied now: it was not reloaded", mistakes)
    }

    fn with_mistakes(error: &str, mistakes: Vec<String>) -> Self {
        Self {
            status: StatusCode::UNPROCESSABLE_ENTITY,
            body: ErrorBody { error: error.to_owned(), mistakes: Some(mistakes), ..ErrorBody::default() },
        }
    }

    pub(crate) fn internal(error: &dyn std::error::Error) -> Self {
        tracing::error!(%error, "an admin request failed");
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    }
}

impl From<CommitError> for ApiError {
    fn from(error: CommitError) -> Self {
        use CommitError::{DiskFull, Fenced, NoQuorum, NotFinalized, TimedOut};
        let status = match error {
            NoQuorum | NotFinalized | DiskFull | Fenced => StatusCode::SERVICE_UNAVAILABLE,
            TimedOut => StatusCode::GATEWAY_TIMEOUT,
        };
        Self::new(status, error.to_string()).with_outcome_unknown(error.is_outcome_unknown())
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        let status = match error {
            RequestError::NotFound(_) => StatusCode::NOT_FOUND,
            RequestError::Invalid(_) => StatusCode::UNPROCESSABLE_ENTITY,
            RequestError::Conflict(_) | RequestError::ConcurrentChange(_) => StatusCode::CONFLICT,
            RequestError::Unreadable(_) | RequestError::NotStarted(_) => StatusCode::SERVICE_UNAVAILABLE,
            RequestError::Commit(error) => return error.into(),
        };
        Self::new(status, error.to_string())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(&self.body)).into_response();
        // The audit log reads the error from this extension.
        response.extensions_mut().insert(self.body);
        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

/// A JSON body of a request or response.
#[derive(Debug)]
pub(crate) struct Json<T>(pub(crate) T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        let mut response = axum::Json(self.0).into_response();
        // Forbid caching, because responses are outdated quickly, and some are confidential.
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }
}

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Json<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let body = axum::Json::<T>::from_request(request, state).await;
        body.map(|axum::Json(value)| Self(value))
            .map_err(|rejection: JsonRejection| ApiError::new(rejection.status(), rejection_message(&rejection)))
    }
}

/// Describes why a body was rejected. Values from the body are removed, because they may be passwords.
fn rejection_message(rejection: &JsonRejection) -> String {
    if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE {
        return "the request is too large: see admin.max_body".to_owned();
    }
    let text = rejection.body_text();
    let found =
        ["invalid type", "invalid value"].iter().filter_map(|words| Some(text.find(words)? + words.len())).min();
    match (found, text.rfind(", expected ")) {
        (Some(from), Some(to)) if from < to => format!("{}{}", &text[..from], &text[to..]),
        _ => text,
    }
}

/// The query string of a request.
#[derive(Debug)]
pub(crate) struct Query<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let query = axum::extract::Query::<T>::from_request_parts(parts, state).await;
        query
            .map(|axum::extract::Query(value)| Self(value))
            .map_err(|rejection: QueryRejection| ApiError::new(rejection.status(), rejection.body_text()))
    }
}

/// A name in a request's path, such as a client ID, a topic or a queue. `?name=` overrides it, because browsers
/// and proxies normalise dots and slashes in a path.
#[derive(Debug)]
pub(crate) struct Name(pub(crate) String);

/// The other way to give a [`Name`].
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct NameQuery {
    /// Replaces the name in the path. Use it for `.` and `..`, and behind a proxy for any name with a slash.
    pub(crate) name: Option<String>,
}

impl<S: Send + Sync> FromRequestParts<S> for Name {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Response> {
        let Path(segment) =
            Path::<String>::from_request_parts(parts, state).await.map_err(IntoResponse::into_response)?;
        let Query(query) =
            Query::<NameQuery>::from_request_parts(parts, state).await.map_err(IntoResponse::into_response)?;
        if let (Some(name), Some(caller)) = (&query.name, parts.extensions.get::<Caller>()) {
            caller.audit_target(name);
        }
        Ok(Self(query.name.unwrap_or(segment)))
    }
}

/// Which page of a list is requested.
#[derive(Debug, Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct PageQuery {
    /// Page size; 100 by default, at most 1000.
    pub(crate) limit: Option<usize>,
    /// The `next` of the previous page.
    pub(crate) cursor: Option<String>,
}

impl PageQuery {
    pub(crate) fn limit(&self) -> usize {
        self.limit.unwrap_or(DEFAULT_PAGE_SIZE).clamp(1, MAX_PAGE_SIZE)
    }

    /// Decodes the cursor, which marks the position where the requested page begins.
    pub(crate) fn cursor(&self) -> Result<Option<String>, ApiError> {
        let Some(cursor) = &self.cursor else { return Ok(None) };
        let bytes = URL_SAFE_NO_PAD.decode(cursor).ok();
        let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
        text.map(Some).ok_or_else(|| ApiError::new(StatusCode::BAD_REQUEST, "invalid cursor"))
    }
}

/// Encodes the cursor of a page in characters that need no escaping in a URL.
pub(crate) fn encode_cursor<T>(page: Page<T>) -> Page<T> {
    Page { next: page.next.map(encode_cursor_text), ..page }
}

/// Encodes a single cursor as URL-safe base64.
pub(crate) fn encode_cursor_text(cursor: String) -> String {
    URL_SAFE_NO_PAD.encode(cursor)
}
