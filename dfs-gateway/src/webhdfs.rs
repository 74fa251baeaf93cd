//! Placeholder, to be replaced by its owner.
pub(crate) fn routes(_gateway: std::sync::Arc<crate::gateway::Gateway>) -> anyhow::Result<axum::Router> {
    Ok(axum::Router::new())
}
