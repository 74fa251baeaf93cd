//! Reads a target's last copy and the state of its runs.

use dfs_proto::protect::{MirrorCopy, MirrorPhase, MirrorSource};

use crate::site::Site;
use crate::{Mirror, clock, lock};

#[derive(Debug)]
pub struct Status {
    pub source: MirrorSource,
    pub activity: Activity,
    /// The number of complete copies of this source.
    pub copies: usize,
    pub last: Option<MirrorCopy>,
    /// The age of the last copy, counted from its snapshot at the source.
    pub age_s: Option<u64>,
}

#[derive(Debug)]
pub enum Activity {
    Idle,
    Running {
        pid: i32,
        host: String,
    },
    /// Another writer has changed the target.
    Diverged,
    /// The next run continues the copy of this name.
    Unfinished(String),
}

impl Mirror {
    /// Returns the target's state. It needs neither the source nor the lock.
    pub fn status(&self) -> anyhow::Result<Status> {
        let target = Site::target(self, None)?;
        let (state, holder) = (target.required_state()?, lock::holder(&target)?);
        let copies = target.copies_of(state.source.id)?;
        let last = copies.last().map(|copy| copy.state.next.clone());
        let age =
            |copy: &MirrorCopy| u64::try_from(clock::now().sec.saturating_sub(copy.taken.sec)).unwrap_or(0);
        let age_s = last.as_ref().map(age);
        let is_complete =
            state.phase == MirrorPhase::Done || copies.iter().any(|copy| copy.completes(&state));
        let activity = match holder {
            Some(it) => Activity::Running { pid: it.pid, host: it.host },
            None if is_complete => Activity::Idle,
            None if state.phase == MirrorPhase::Diverged => Activity::Diverged,
            None => Activity::Unfinished(state.next.name),
        };
        Ok(Status { source: state.source, activity, copies: copies.len(), last, age_s })
    }
}
