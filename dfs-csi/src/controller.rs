//! The Controller service. It validates each request, and runs it within a time limit.

mod cluster;
mod connector;
mod copy;
mod error;
mod reaper;
mod snapshots;
mod specification;
mod volumes;

use std::sync::Arc;

use tonic::{Request, Response, Result, Status};

use self::cluster::Cluster;
pub(crate) use self::connector::Connector;
pub(crate) use self::reaper::reap;
use self::snapshots::Filter;
use self::specification::{Capacity, Parameters, Specification};
use crate::capability::{Access, Refusal};
use crate::layout::{self, VolumeId};
use crate::operations::{CALL_LIMIT, Operations};
use crate::proto::csi::controller_service_capability::{self as capability, rpc};
use crate::proto::csi::validate_volume_capabilities_response::Confirmed;
use crate::proto::csi::{self, controller_server, list_snapshots_response};
use crate::proto::{Reply, missing, signed};

pub(crate) struct Controller {
    connector: Arc<Connector>,
    operations: Operations,
}

impl Controller {
    pub(crate) fn new(connector: Arc<Connector>) -> Controller {
        Controller { connector, operations: Operations::new() }
    }

    /// Runs a call that changes `objects`. It continues in the background if it takes too long.
    async fn change<T: Send + 'static, F: Future<Output = error::Result<T>> + Send>(
        &self,
        verb: &str,
        objects: &[String],
        work: impl FnOnce(Arc<Cluster>) -> F + Send + 'static,
    ) -> Result<T> {
        let cluster = self.connector.cluster().await?;
        self.operations.run(verb, objects, async move { Ok(work(cluster).await?) }).await
    }

    /// Runs a call that changes nothing.
    async fn query<T, F: Future<Output = error::Result<T>>>(
        &self,
        work: impl FnOnce(Arc<Cluster>) -> F,
    ) -> Result<T> {
        let result = tokio::time::timeout(CALL_LIMIT, Box::pin(work(self.connector.cluster().await?))).await;
        Ok(result
            .map_err(|_| Status::unavailable("the dfs cluster does not respond; see `dfs status`"))??)
    }
}

#[tonic::async_trait]
impl controller_server::Controller for Controller {
    async fn controller_get_capabilities(
        &self,
        _: Request<csi::ControllerGetCapabilitiesRequest>,
    ) -> Reply<csi::ControllerGetCapabilitiesResponse> {
        let kinds = [
            rpc::Type::CreateDeleteVolume,
            rpc::Type::CreateDeleteSnapshot,
            rpc::Type::ListSnapshots,
            rpc::Type::CloneVolume,
            rpc::Type::ExpandVolume,
            rpc::Type::SingleNodeMultiWriter,
        ];
        let capabilities = kinds.map(|kind| csi::ControllerServiceCapability {
            r#type: Some(capability::Type::Rpc(capability::Rpc { r#type: kind.into() })),
        });
        Ok(Response::new(csi::ControllerGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn create_volume(
        &self,
        request: Request<csi::CreateVolumeRequest>,
    ) -> Reply<csi::CreateVolumeResponse> {
        let request = request.into_inner();
        let wanted = Specification::of(&request)?;
        let (volume_id, objects) = (wanted.id.as_str().to_owned(), [wanted.id.to_string()]);
        let create = |cluster: Arc<Cluster>| async move { volumes::create(&cluster, &wanted).await };
        let quota = self.change("create", &objects, create).await?;
        let volume = csi::Volume {
            capacity_bytes: quota.map_or(0, signed),
            volume_id,
            content_source: request.volume_content_source,
            ..csi::Volume::default()
        };
        Ok(Response::new(csi::CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(
        &self,
        request: Request<csi::DeleteVolumeRequest>,
    ) -> Reply<csi::DeleteVolumeResponse> {
        let id = VolumeId::parse(&request.get_ref().volume_id)?;
        let objects = [id.to_string()];
        self.change("delete", &objects, |cluster| async move { volumes::delete(&cluster, &id).await })
            .await?;
        Ok(Response::new(csi::DeleteVolumeResponse {}))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::ControllerExpandVolumeRequest>,
    ) -> Reply<csi::ControllerExpandVolumeResponse> {
        let request = request.into_inner();
        let (id, capacity) = (VolumeId::parse(&request.volume_id)?, Capacity::of(request.capacity_range)?);
        let wanted = capacity.quota().ok_or_else(|| missing("capacity range"))?;
        request.volume_capability.as_ref().map(Access::of).transpose()?;
        let objects = [id.to_string()];
        let expand =
            move |cluster: Arc<Cluster>| async move { volumes::expand(&cluster, &id, capacity).await };
        let capacity_bytes = signed(self.change("expand", &objects, expand).await?.unwrap_or(wanted));
        let reply = csi::ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required: false };
        Ok(Response::new(reply))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<csi::ValidateVolumeCapabilitiesRequest>,
    ) -> Reply<csi::ValidateVolumeCapabilitiesResponse> {
        let csi::ValidateVolumeCapabilitiesRequest {
            volume_id,
            volume_context,
            volume_capabilities,
            parameters,
        } = request.into_inner();
        let dir = layout::published_dir(&volume_id, &volume_context)?;
        volume_capabilities.first().ok_or_else(|| missing("volume capabilities"))?;
        let mut objection = None;
        for capability in &volume_capabilities {
            match Access::of(capability) {
                Ok(_) => {}
                Err(Refusal::Unsupported(why)) => objection = Some(why),
                Err(incomplete) => return Err(incomplete.into()),
            }
        }
        let wanted = Parameters::of(&parameters)?;
        let check =
            |cluster: Arc<Cluster>| async move { volumes::has_parameters(&cluster, &dir, wanted).await };
        if !self.query(check).await? {
            objection = Some("the volume was not created with these parameters".to_owned());
        }
        let confirmed =
            objection.is_none().then_some(Confirmed { volume_context, volume_capabilities, parameters });
        let message = objection.unwrap_or_default();
        Ok(Response::new(csi::ValidateVolumeCapabilitiesResponse { confirmed, message }))
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::CreateSnapshotRequest>,
    ) -> Reply<csi::CreateSnapshotResponse> {
        let request = request.into_inner();
        let (name, volume) = (layout::file_name(&request.name)?, VolumeId::parse(&request.source_volume_id)?);
        if let Some((key, _)) = specification::own_parameters(&request.parameters).next() {
            let why = format!("unknown parameter {key:?}; a snapshot class has none");
            return Err(Status::invalid_argument(why));
        }
        let objects = [format!("snapshot {name}"), volume.to_string()];
        let create = |cluster: Arc<Cluster>| async move { snapshots::create(&cluster, &volume, &name).await };
        let snapshot = self.change("create", &objects, create).await?;
        Ok(Response::new(csi::CreateSnapshotResponse { snapshot: Some(snapshot.to_message()) }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<csi::DeleteSnapshotRequest>,
    ) -> Reply<csi::DeleteSnapshotResponse> {
        let id = request.into_inner().snapshot_id;
        specification::check_snapshot_id(&id)?;
        let objects = [format!("snapshot {id}")];
        self.change("delete", &objects, |cluster| async move { snapshots::delete(&cluster, &id).await })
            .await?;
        Ok(Response::new(csi::DeleteSnapshotResponse {}))
    }

    async fn list_snapshots(
        &self,
        request: Request<csi::ListSnapshotsRequest>,
    ) -> Reply<csi::ListSnapshotsResponse> {
        let filter = Filter::of(request.into_inner())?;
        let (page, next) =
            self.query(|cluster| async move { snapshots::list(&cluster, &filter).await }).await?;
        let entries =
            page.iter().map(|it| list_snapshots_response::Entry { snapshot: Some(it.to_message()) });
        Ok(Response::new(csi::ListSnapshotsResponse { entries: entries.collect(), next_token: next }))
    }
}
