//! The S3 interface. Buckets are the directories in an account's root, and keys are paths below them.
//!
//! `s3s` parses requests, verifies signatures and writes XML. [`request`] passes a request through these steps:
//! 1. [`guard`] and [`body`] enforce the limits that `s3s` lacks.
//! 2. `s3s` verifies the signature with the secret from [`access`].
//! 3. [`access`] finds the account and enforces the key's scope. [`supported`] refuses what must not be ignored.
//! 4. [`service`] runs the operation, which parses its XML with [`document`].
//!
//! Preflight requests ([`cors`]) and form uploads ([`form`]) do not pass through `s3s`.

mod access;
mod acl;
mod body;
mod buckets;
mod checksum;
mod complete;
mod config;
mod copy;
mod cors;
mod delete;
mod dirs;
mod document;
mod error;
mod expiry;
mod form;
mod guard;
mod host;
mod keep_alive;
mod lifecycle;
mod list;
mod location;
mod multipart;
mod object;
mod parts;
mod payload;
mod policy;
mod public;
mod read;
mod record;
mod region;
mod request;
mod service;
mod settings;
mod sorted;
mod supported;
mod version2;
mod tagging;
mod unset;
mod walk;
mod write;

use std::sync::Arc;

use axum::Router;
use dfs_proto::actor::Via;
use dfs_proto::trace::carry;
use s3s::service::S3ServiceBuilder;

use crate::gateway::Gateway;
use access::Access;
use host::Domain;
use request::Handler;
use service::{Operations, Service};

/// Returns the interface, and starts to apply lifecycle rules.
pub(crate) fn routes(gateway: Arc<Gateway>) -> anyhow::Result<Router> {
    let domain = gateway.config.s3_domain.as_deref().map(Domain::new).transpose()?;
    let settings = settings::Store::new(&gateway.cluster.state);
    let service =
        Arc::new(Service { gateway, settings, changed_rules: Default::default(), locks: Default::default() });
    let mut builder = S3ServiceBuilder::new(Operations);
    if let Some(domain) = &domain {
        builder.set_host(domain.clone());
    }
    builder.set_config(Arc::new(config::Provider));
    builder.set_auth(Access(Arc::clone(&service)));
    builder.set_access(Access(Arc::clone(&service)));
    let expiry = Box::pin(expiry::run(Arc::clone(&service)));
    tokio::spawn(carry(async {
        Via::assume("lifecycle");
        expiry.await;
    }));
    let handler = Handler { service, s3s: builder.build(), domain };
    Ok(Router::new().fallback(request::handle).with_state(Arc::new(handler)))
}
