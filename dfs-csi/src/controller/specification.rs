//! Validates what a caller asks of a volume: its capacity, class parameters and source.

use std::collections::HashMap;

use dfs_manage::storage;
use dfs_proto::admin::{GOAL_MAX, Setting};
use tonic::{Result, Status};

use crate::capability::Access;
use crate::layout::{ID_MAX, VolumeId};
use crate::proto::csi::{CapacityRange, CreateVolumeRequest, volume_content_source};
use crate::proto::{missing, require};

/// Kubernetes reserves the parameters that start with this.
const RESERVED_PREFIX: &str = "csi.storage.k8s.io/";
const CLASS: &str = "the name of one storage class of dfs, such as ssd, or `any`";

/// The bounds of a volume's quota.
#[derive(Clone, Copy, Debug)]
pub(super) struct Capacity {
    pub(super) required: Option<u64>,
    pub(super) limit: Option<u64>,
}

impl Capacity {
    pub(super) fn of(range: Option<CapacityRange>) -> Result<Capacity> {
        let CapacityRange { required_bytes, limit_bytes } = range.unwrap_or_default();
        let bound = |bytes: i64| match u64::try_from(bytes) {
            Ok(bytes) => Ok((bytes > 0).then_some(bytes)),
            Err(_) => Err(Status::invalid_argument(format!("the capacity {bytes} is negative"))),
        };
        let capacity = Capacity { required: bound(required_bytes)?, limit: bound(limit_bytes)? };
        if !capacity.admits(capacity.quota()) {
            let why = format!("the required {required_bytes} bytes exceed the limit of {limit_bytes} bytes");
            return Err(Status::out_of_range(why));
        }
        Ok(capacity)
    }

    /// Returns the quota of a new volume.
    pub(super) fn quota(self) -> Option<u64> {
        self.required.or(self.limit)
    }

    /// Returns whether a quota is within the bounds.
    pub(super) fn admits(self, quota: Option<u64>) -> bool {
        (self.required.unwrap_or(0)..=self.limit.unwrap_or(u64::MAX)).contains(&quota.unwrap_or(u64::MAX))
    }
}

/// The parameters of a storage class. Without one, the volume inherits that setting.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Parameters {
    pub(super) goal: Option<u8>,
    /// In seconds; 0 turns the trash off.
    pub(super) trash_retention: Option<u64>,
    /// The storage class and the cold layout.
    pub(super) storage: Vec<Setting>,
}

impl Parameters {
    pub(super) fn of(all: &HashMap<String, String>) -> Result<Parameters> {
        let (mut parameters, mut options) = (Parameters::default(), storage::Options::default());
        for (key, value) in own_parameters(all) {
            let invalid = |advice: &str| {
                Status::invalid_argument(format!("invalid parameter {key}={value:?}; use {advice}"))
            };
            match key.as_str() {
                "goal" => {
                    let goal = value.parse().ok().filter(|goal| (1..=GOAL_MAX).contains(goal));
                    parameters.goal = Some(goal.ok_or_else(|| invalid(&format!("1 to {GOAL_MAX}")))?);
                }
                "trashRetention" => {
                    let advice = "`off` or a duration in whole seconds, such as 90s or 7d";
                    parameters.trash_retention = Some(retention(value).ok_or_else(|| invalid(advice))?);
                }
                "class" => options.class = Some(storage::class(value).map_err(|_| invalid(CLASS))?),
                "coldClass" => options.cold_class = Some(storage::class(value).map_err(|_| invalid(CLASS))?),
                "cold" => {
                    // Helm reads an unquoted `off` as a boolean.
                    let layout = storage::layout(if value == "false" { "off" } else { value });
                    options.cold =
                        Some(layout.map_err(|why| invalid(&format!("`off` or a layout ({why})")))?);
                }
                "coldAfter" => {
                    let advice = "0 or a duration, such as 12h or 7d";
                    options.cold_after = Some(storage::age(value).map_err(|_| invalid(advice))?);
                }
                _ => {
                    let known = "the parameters goal, trashRetention, class, cold, coldAfter and coldClass";
                    return Err(invalid(known));
                }
            }
        }
        let has_details = options.cold_after.is_some() || options.cold_class.is_some();
        let changes = options.changes().ok().filter(|_| options.cold.is_some() || !has_details);
        let why = "the parameters coldAfter and coldClass need a layout in cold, such as 4+2";
        parameters.storage = changes.ok_or_else(|| Status::invalid_argument(why))?;
        Ok(parameters)
    }

    /// Returns a volume's record up to its source. Without storage settings, it is that of release 0.4.0.
    pub(super) fn record(&self) -> String {
        let text = |value: Option<u64>| value.map(|value| value.to_string()).unwrap_or_default();
        let storage: String = self.storage.iter().map(|setting| format!("storage={setting}\n")).collect();
        let (goal, trash) = (text(self.goal.map(u64::from)), text(self.trash_retention));
        format!("version=1\ngoal={goal}\ntrash={trash}\n{storage}source=")
    }
}

/// Returns the parameters that are meant for the driver.
pub(super) fn own_parameters(all: &HashMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    all.iter().filter(|(key, _)| !key.starts_with(RESERVED_PREFIX))
}

fn retention(text: &str) -> Option<u64> {
    // Helm reads an unquoted `off` as a boolean.
    if matches!(text, "off" | "false" | "0") {
        return Some(0);
    }
    let duration = dfs_proto::values::duration(text, None).ok()?;
    (duration.subsec_nanos() == 0).then_some(duration.as_secs())
}

/// Checks only CSI's own rules. An ID of another form names a snapshot that does not exist.
pub(super) fn check_snapshot_id(id: &str) -> Result<()> {
    if id.len() > ID_MAX {
        return Err(Status::invalid_argument(format!("invalid snapshot ID: it has over {ID_MAX} bytes")));
    }
    require("snapshot ID", id)
}

/// The origin of a new volume's contents.
#[derive(Debug)]
pub(super) enum Source {
    Snapshot(String),
    Volume(VolumeId),
}

/// A valid `CreateVolume` request.
#[derive(Debug)]
pub(super) struct Specification {
    pub(super) id: VolumeId,
    pub(super) capacity: Capacity,
    pub(super) parameters: Parameters,
    pub(super) source: Option<Source>,
}

impl Specification {
    pub(super) fn of(request: &CreateVolumeRequest) -> Result<Specification> {
        let id = VolumeId::for_name(&request.name)?;
        request.volume_capabilities.first().ok_or_else(|| missing("volume capabilities"))?;
        for capability in &request.volume_capabilities {
            Access::of(capability)?;
        }
        if !request.mutable_parameters.is_empty() {
            let why = "mutable parameters are not supported; use a storage class";
            return Err(Status::invalid_argument(why));
        }
        let source = match request.volume_content_source.as_ref().map(|source| &source.r#type) {
            None => None,
            Some(None) => return Err(missing("snapshot or volume in its content source")),
            Some(Some(volume_content_source::Type::Snapshot(source))) => {
                check_snapshot_id(&source.snapshot_id)?;
                Some(Source::Snapshot(source.snapshot_id.clone()))
            }
            Some(Some(volume_content_source::Type::Volume(source))) => {
                Some(Source::Volume(VolumeId::parse(&source.volume_id)?))
            }
        };
        let (capacity, parameters) =
            (Capacity::of(request.capacity_range)?, Parameters::of(&request.parameters)?);
        Ok(Specification { id, capacity, parameters, source })
    }

    /// Returns the text that is stored with the volume. A repeated request must yield the same.
    pub(super) fn record(&self) -> String {
        let source = match &self.source {
            None => String::new(),
            Some(Source::Snapshot(id)) => format!("snapshot:{id}"),
            Some(Source::Volume(id)) => format!("volume:{}", id.as_str()),
        };
        format!("{}{source}\n", self.parameters.record())
    }
}
