//! The S3 interface. Buckets are the directories in an account's root, and keys are paths below them.
//!
//! `s3s` parses requests, verifies signatures and writes XML. A request passes through these steps:
//! 1. [`guard`] and [`body`] enforce the limits that `s3s` lacks.
//! 2. `s3s` verifies the signature with the secret from [`access`].
//! 3. [`access`] finds the account, and [`supported`] refuses every parameter that would be ignored.
//! 4. [`service`] runs the operation.

mod access;
mod body;
mod buckets;
mod checksum;
mod complete;
mod copy;
mod delete;
mod dirs;
mod error;
mod guard;
mod keep_alive;
mod list;
mod location;
mod multipart;
mod object;
mod parts;
mod payload;
mod read;
mod record;
mod service;
mod sorted;
mod supported;
mod walk;
mod write;

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::http::header::{CONNECTION, CONTENT_RANGE, CONTENT_SECURITY_POLICY, EXPECT};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use s3s::service::{S3Service, S3ServiceBuilder};

use crate::gateway::Gateway;
use access::{Access, Domain};
use error::error;
use keep_alive::KeepAlive;

pub(crate) fn routes(gateway: Arc<Gateway>) -> anyhow::Result<Router> {
    let mut builder = S3ServiceBuilder::new(service::Service::new(Arc::clone(&gateway)));
    if let Some(domain) = &gateway.config.s3_domain {
        builder.set_host(Domain::new(domain)?);
    }
    builder.set_auth(Access(Arc::clone(&gateway)));
    builder.set_access(Access(gateway));
    Ok(Router::new().fallback(handle).with_state(builder.build()))
}

async fn handle(State(service): State<S3Service>, mut request: Request) -> Response {
    let (awaits_continue, is_empty) =
        (request.headers().contains_key(EXPECT), request.body().is_end_stream());
    let mut response = if request.method().is_safe() {
        respond(service, request).await
    } else {
        // A task of its own finishes a mutation even if the client disconnects.
        let keep_alive = KeepAlive::default();
        request.extensions_mut().insert(keep_alive.clone());
        keep_alive.wait_for(tokio::spawn(respond(service, request))).await
    };
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    // hyper sends `100 Continue` only when a body is read. After a response without one, botocore misreads the next
    // response on the same connection.
    if awaits_continue && (is_empty || !response.status().is_success()) {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

async fn respond(service: S3Service, request: Request) -> Response {
    let (mut head, body) = request.into_parts();
    let query = match guard::check(&mut head) {
        Ok(query) => query,
        Err(error) => return error.into_response(),
    };
    let (body, rejection) = body::checked(&head, &query, body);
    head.extensions.insert(query);
    let response = service.call(Request::from_parts(head, body)).await;
    match (rejection.take(), response) {
        (Some(error), _) => error.into_response(),
        (None, Ok(mut response)) => {
            // s3s cannot set this status for HEAD.
            if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
                *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            }
            if response.status().is_client_error() {
                error::explain(response.body_mut());
            }
            response.map(Body::new)
        }
        (None, Err(cause)) => error!(InternalError, "cannot encode the response: {cause:?}").into_response(),
    }
}
