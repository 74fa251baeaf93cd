//! Registers the node plugin with the kubelet, which otherwise takes a sidecar.

use tonic::{Request, Response};

use crate::proto::Reply;
use crate::proto::registration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse, registration_server,
};

pub(crate) struct Registration {
    pub(crate) name: String,
    /// The CSI socket's path in the kubelet's mount namespace.
    pub(crate) endpoint: String,
}

#[tonic::async_trait]
impl registration_server::Registration for Registration {
    async fn get_info(&self, _: Request<InfoRequest>) -> Reply<PluginInfo> {
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: self.name.clone(),
            endpoint: self.endpoint.clone(),
            supported_versions: vec!["1.0.0".to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Reply<RegistrationStatusResponse> {
        let RegistrationStatus { plugin_registered, error } = request.into_inner();
        if plugin_registered {
            log::info!("the kubelet has registered {}", self.name);
        } else {
            log::error!("the kubelet cannot register {}: {error}", self.name);
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
