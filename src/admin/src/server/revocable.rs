//! Ends a streamed response, such as a trace or a backup, when its caller's access is revoked.

use crate::http::caller::Caller;
use crate::state::AdminState;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::header;
use axum::response::Response;
use hyper::body::Frame;
use nightjar_broker::BoxFuture;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

pub(super) fn is_trace_response(response: &Response) -> bool {
    response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/x-ndjson")
}

pub(super) fn end_stream_on_revocation(state: Arc<AdminState>, caller: Caller, response: Response) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    let may_end_early = is_trace_response(&response);
    response.map(|body| {
        Body::new(RevocableBody { body, revoked: Some(Box::pin(state.wait_until_revoked(caller))), may_end_early })
    })
}

struct RevocableBody {
    body: Body,
    /// Completes when the caller's access is revoked. `None` once it has completed.
    revoked: Option<BoxFuture<()>>,
    /// Whether the body may end normally on revocation. Otherwise the connection is aborted, so that the receiver
    /// cannot mistake a partial body for a complete one.
    may_end_early: bool,
}

impl HttpBody for RevocableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.revoked.as_mut().is_some_and(|revoked| revoked.as_mut().poll(context).is_pending()) {
            return Pin::new(&mut self.body).poll_frame(context);
        }
        self.revoked = None;
        Poll::Ready((!self.may_end_early).then(|| Err(axum::Error::new("the caller's access was revoked"))))
    }
}
