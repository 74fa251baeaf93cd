//! The Identity service, which both processes serve.

use std::sync::Arc;

use tonic::{Request, Response};

use crate::controller::Connector;
use crate::proto::Reply;
use crate::proto::csi::plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};
use crate::proto::csi::{self, identity_server};

pub(crate) struct Identity {
    pub(crate) name: String,
    /// `None` on a node. Its plugin is always ready, because it must unpublish volumes without a mount too.
    pub(crate) connector: Option<Arc<Connector>>,
}

#[tonic::async_trait]
impl identity_server::Identity for Identity {
    async fn get_plugin_info(
        &self,
        _: Request<csi::GetPluginInfoRequest>,
    ) -> Reply<csi::GetPluginInfoResponse> {
        let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(csi::GetPluginInfoResponse { name: self.name.clone(), vendor_version }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<csi::GetPluginCapabilitiesRequest>,
    ) -> Reply<csi::GetPluginCapabilitiesResponse> {
        let kinds = [
            Type::Service(Service { r#type: service::Type::ControllerService.into() }),
            Type::VolumeExpansion(VolumeExpansion { r#type: volume_expansion::Type::Online.into() }),
        ];
        let capabilities = kinds.map(|kind| csi::PluginCapability { r#type: Some(kind) }).into();
        Ok(Response::new(csi::GetPluginCapabilitiesResponse { capabilities }))
    }

    async fn probe(&self, _: Request<csi::ProbeRequest>) -> Reply<csi::ProbeResponse> {
        let value = self.connector.as_ref().map_or(Ok(true), |connector| connector.is_ready())?;
        Ok(Response::new(csi::ProbeResponse { ready: Some(csi::BoolValue { value }) }))
    }
}
