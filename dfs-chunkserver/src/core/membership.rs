//! The master's commands that create, reconfigure, fence, finalize, list or delete replicas.
//!
//! Owns the jobs of those commands and the queues of replicas to verify. This is the top layer, so it may use any
//! folder.

mod configure;
mod fence;
mod finalize;
mod clone;
mod withdraw;
mod remove;
mod inventory;

use std::collections::BTreeMap;

use crate::core::io::DiskIx;
use crate::core::membership::fence::{FenceJob, VerifyQueue};
use crate::core::membership::finalize::FinalizeJob;
use crate::core::membership::inventory::HoldingsJob;
use crate::core::membership::remove::DeleteJob;
use crate::core::work::jobs::Jobs;

#[derive(Debug, Default)]
pub(crate) struct Membership {
    fence_jobs: Jobs<FenceJob>,
    finalize_jobs: Jobs<FinalizeJob>,
    delete_jobs: Jobs<DeleteJob>,
    holdings_jobs: Jobs<HoldingsJob>,
    verify_queues: BTreeMap<DiskIx, VerifyQueue>,
}
