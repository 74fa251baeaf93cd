//! The Node service. It bind-mounts directories of the node's one dfs mount, which belongs to another process.
//!
//! Any access to that mount can block. Publishing therefore has two phases: the first accesses the mount under a time
//! limit and mounts nothing, and the second only changes the mount table. A call that timed out never mounts later.

mod health;
mod restrict;
mod source;
mod table;
mod target;
mod writers;

use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::{Request, Response, Result, Status};

use self::health::Prober;
use self::source::Source;
use self::target::Target;
use crate::capability::{Access, Refusal};
use crate::layout;
use crate::operations::Operations;
use crate::proto::csi::node_service_capability::{self as capability, rpc};
use crate::proto::csi::{self, node_server};
use crate::proto::{Reply, missing, require};

pub(crate) struct Node {
    id: String,
    mount: PathBuf,
    operations: Operations,
    prober: Prober,
    writers: writers::Shared,
    /// Makes the search for a volume's other targets atomic with its mount.
    attaching: Arc<Mutex<()>>,
}

impl Node {
    pub(crate) fn new(id: String, mount: PathBuf) -> Node {
        let prober = Prober::new();
        let writers = writers::Shared::start(id.clone(), mount.clone(), prober.clone());
        Node { id, mount, operations: Operations::new(), prober, writers, attaching: Arc::default() }
    }

    /// Validates a target's path without accessing it.
    fn target_path(&self, text: &str) -> Result<PathBuf> {
        require("target path", text)?;
        let path: PathBuf = Path::new(text).components().collect();
        let invalid =
            |why: &str| Err(Status::invalid_argument(format!("invalid target path {text:?}: {why}")));
        if !path.is_absolute()
            || text.contains('\0')
            || path.components().any(|it| it == Component::ParentDir)
        {
            return invalid("it must be absolute and without `..`");
        }
        if path.starts_with(&self.mount) || self.mount.starts_with(&path) {
            return invalid("it overlaps the node's dfs mount");
        }
        Ok(path)
    }
}

/// Runs system calls that do not wait for a dfs mount.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|panic| Status::internal(panic.to_string()))?
}

#[tonic::async_trait]
impl node_server::Node for Node {
    async fn node_get_capabilities(
        &self,
        _: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> Reply<csi::NodeGetCapabilitiesResponse> {
        let kinds = [rpc::Type::GetVolumeStats, rpc::Type::VolumeCondition, rpc::Type::SingleNodeMultiWriter];
        let capabilities = kinds.map(|kind| csi::NodeServiceCapability {
            r#type: Some(capability::Type::Rpc(capability::Rpc { r#type: kind.into() })),
        });
        Ok(Response::new(csi::NodeGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn node_get_info(&self, _: Request<csi::NodeGetInfoRequest>) -> Reply<csi::NodeGetInfoResponse> {
        Ok(Response::new(csi::NodeGetInfoResponse { node_id: self.id.clone() }))
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> Reply<csi::NodePublishVolumeResponse> {
        let request = request.into_inner();
        let dir = layout::published_dir(&request.volume_id, &request.volume_context)?;
        let path = self.target_path(&request.target_path)?;
        let mut access =
            match Access::of(&request.volume_capability.ok_or_else(|| missing("volume capability"))?) {
                Err(Refusal::Unsupported(why)) => return Err(Status::failed_precondition(why)),
                result => result?,
            };
        if request.readonly {
            access.flags |= libc::MOUNT_ATTR_RDONLY;
        }
        let (objects, verb) =
            ([path.display().to_string()], format!("publish volume {} at", request.volume_id));
        let (mount, prober, attaching) =
            (self.mount.clone(), self.prober.clone(), Arc::clone(&self.attaching));
        let writes_alone = access.has_one_writer && access.flags & libc::MOUNT_ATTR_RDONLY == 0;
        let writers = writes_alone.then(|| self.writers.clone());
        let publish = async move {
            let inspect = move || {
                let source = Source::open(&mount, &dir)?;
                let no_parent =
                    || Status::failed_precondition("the target's parent directory does not exist");
                let target = Target::open(&path)?.ok_or_else(no_parent)?;
                let plan = target.plan(&source, access)?;
                let acquired = writers.map(|writers| writers.acquire(&source, &dir)).transpose()?;
                Ok((plan, source, target, acquired))
            };
            let (plan, source, target, acquired) = prober.run(inspect).await?;
            blocking(move || {
                let _held = (acquired, attaching.lock());
                target.publish(plan, &source, access)
            })
            .await
        };
        self.operations.run(&verb, &objects, publish).await?;
        Ok(Response::new(csi::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> Reply<csi::NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        require("volume ID", &request.volume_id)?;
        let path = self.target_path(&request.target_path)?;
        let (objects, verb) =
            ([path.display().to_string()], format!("unpublish volume {} at", request.volume_id));
        let unpublish = blocking(move || Target::open(&path)?.map_or(Ok(()), |target| target.unpublish()));
        self.operations.run(&verb, &objects, unpublish).await?;
        // Unpublishing must succeed while the mount hangs, so the release may end later.
        _ = tokio::time::timeout(health::RESPONSE_LIMIT, self.writers.release(&self.prober)).await;
        Ok(Response::new(csi::NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> Reply<csi::NodeGetVolumeStatsResponse> {
        let csi::NodeGetVolumeStatsRequest { volume_id, volume_path } = request.into_inner();
        require("volume ID", &volume_id)?;
        require("volume path", &volume_path)?;
        let absent = Status::not_found(format!("no dfs volume is published at {volume_path:?}"));
        let Ok(path) = self.target_path(&volume_path) else { return Err(absent) };
        let find = move || Target::open(&path)?.map_or(Ok(None), |target| target.mounted());
        let mounted = blocking(find).await?.filter(|mount| mount.entry.is_dfs()).ok_or(absent)?;
        let (usage, abnormal, message) = match self.prober.run(move || health::usage(&mounted.fd)).await {
            Ok(usage) => (usage, false, "the volume responds".to_owned()),
            Err(error) => (Vec::new(), true, error.message().to_owned()),
        };
        let volume_condition = Some(csi::VolumeCondition { abnormal, message });
        Ok(Response::new(csi::NodeGetVolumeStatsResponse { usage, volume_condition }))
    }
}
