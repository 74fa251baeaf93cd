//! Registers the node plugin with the kubelet, which otherwise takes a sidecar.

use std::path::Path;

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

/// Warns about a socket that the kubelet cannot call.
///
/// The kubelet sends the percent-encoded path as the HTTP/2 authority. The `http` crate accepts a percent sign only in
/// the user information, which ends at an `@`. Kubelets before 1.29 do not encode the path, so no name works for them.
pub(crate) fn check_socket_name(socket: &Path) {
    if !socket.file_name().is_some_and(|name| name.as_encoded_bytes().contains(&b'@')) {
        log::warn!(
            "the kubelet's calls on {} will fail with PROTOCOL_ERROR; put an `@` into its name, as in dfs.csi@reg.sock",
            socket.display()
        );
    }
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
