//! Events for administrative commands. Requests that only read are not recorded.

use dfs_proto::admin::{
    AdoptChunk, AdoptStripe, DeleteUnknown, DrainServer, EvictSession, MaintainServer, Policy, Recover,
    RemoveServer, RepairChunk, RepairWay, Resolution, ResolveConflict, ScrubNow, SetGoal, SetStorage,
    Severity,
};
use dfs_proto::group::{HandOver, JoinMaster, RemoveMaster};
use dfs_proto::ids::{DiskId, ServerNum};
use dfs_proto::request::CommandOp;
use dfs_proto::status::Status;
use dfs_proto::users::{Limited, SetRateLimit};

use crate::core::engine::labels::chunks;
use crate::core::engine::request::{Caller, decode};
use crate::core::{Core, Effect};

fn describe_adoption(chunk: dfs_proto::ids::ChunkId, allow_older: bool) -> String {
    let flag = if allow_older { " --allow-older" } else { "" };
    format!("recover --adopt-fragments{flag} (chunk {chunk})")
}

/// The field that all replies that can refuse share.
#[derive(serde::Deserialize)]
struct Refusal {
    refused: Option<String>,
}

impl Core {
    /// Records a tool's request that has just been accepted or refused.
    pub(crate) fn record_command(&mut self, caller: Caller, body: &[u8], result: Result<(), Status>) {
        let Some(command) = self.describe(caller, body) else { return };
        let (severity, message) =
            match result.err().map(|status| status.to_string()).or_else(|| self.refusal(caller)) {
                Some(why) => (Severity::Warning, format!("{command}: refused: {why}")),
                None => (Severity::Info, command),
            };
        self.record_order(caller, severity, &message);
    }

    /// Returns the `refused` field of the reply that was just queued.
    fn refusal(&self, caller: Caller) -> Option<String> {
        match self.engine.last_effect()? {
            Effect::Reply { conn, req, body, .. } if (*conn, *req) == (caller.conn, caller.req) => {
                decode::<Refusal>(body).ok()?.refused
            }
            _ => None,
        }
    }

    fn disk_option(&self, server: ServerNum, id: Option<DiskId>) -> Option<String> {
        let disk = self.cluster.servers().get(server)?.disks.iter().find(|disk| Some(disk.disk) == id)?;
        Some(format!(" --disk {}", disk.path))
    }

    fn describe(&mut self, caller: Caller, body: &[u8]) -> Option<String> {
        let forced = |force| if force { " --force" } else { "" };
        Some(match CommandOp::of(caller.op)? {
            CommandOp::DrainServer => {
                let DrainServer { server, drain, force, disk } = decode(body).ok()?;
                let verb = if drain { "drain" } else { "undrain" };
                let disk = self.disk_option(server, disk).unwrap_or_default();
                format!("server {verb} {}{disk}{}", self.server_label(server), forced(force))
            }
            CommandOp::MaintainServer => {
                let MaintainServer { server, for_ms, force } = decode(body).ok()?;
                let option =
                    for_ms.map_or_else(|| "--end".to_owned(), |ms| format!("--for {}s", ms.div_ceil(1000)));
                format!("server maintenance {} {option}{}", self.server_label(server), forced(force))
            }
            CommandOp::RemoveServer => {
                let RemoveServer { server, force } = decode(body).ok()?;
                format!("server remove {}{}", self.server_label(server), forced(force))
            }
            CommandOp::ScrubNow => match decode::<ScrubNow>(body).ok()?.server {
                Some(server) => format!("scrub now {}", self.server_label(server)),
                None => "scrub now".to_owned(),
            },
            CommandOp::EvictSession => {
                let EvictSession { session } = decode(body).ok()?;
                let name = self.state.sessions.get(session).map_or("unknown", |session| &session.name);
                format!("session evict {session} ({name})")
            }
            CommandOp::Recover => {
                format!("recover --accept-metadata-loss {}", decode::<Recover>(body).ok()?.accept?)
            }
            CommandOp::AdoptStripe => {
                let AdoptStripe { chunk, allow_older, .. } = decode(body).ok()?;
                describe_adoption(chunk, allow_older)
            }
            CommandOp::AdoptChunk => {
                let AdoptChunk { chunk, allow_older, .. } =
                    decode(body).ok().filter(|it: &AdoptChunk| !it.is_trial)?;
                describe_adoption(chunk, allow_older)
            }
            CommandOp::DeleteUnknown => {
                let DeleteUnknown { force, chunks: ids, .. } = decode(body).ok()?;
                format!("recover --delete-unknown{} ({})", forced(force), chunks(ids.len() as u64))
            }
            CommandOp::JoinMaster => {
                let JoinMaster { name, address, .. } = decode(body).ok()?;
                format!("master join {name} ({address})")
            }
            CommandOp::RemoveMaster => {
                format!("master remove {}", self.master_label(decode::<RemoveMaster>(body).ok()?.id))
            }
            CommandOp::HandOver => match decode::<HandOver>(body).ok()?.to {
                Some(to) => format!("master hand-over {}", self.master_label(to)),
                None => "master hand-over".to_owned(),
            },
            CommandOp::ResolveConflict => self.describe_resolution(decode(body).ok()?)?,
            CommandOp::RepairChunk => self.describe_discard(decode(body).ok()?),
            CommandOp::SetGoal => self.describe_goal(caller, decode::<SetGoal>(body).ok()?.into())?,
            CommandOp::SetStorage => self.describe_goal(caller, decode(body).ok()?)?,
            CommandOp::Policy => describe_policy(decode(body).ok()?)?,
            CommandOp::SetRateLimit => describe_limit(decode(body).ok()?),
        })
    }

    fn describe_resolution(&self, ResolveConflict { id, resolution }: ResolveConflict) -> Option<String> {
        let (path, chunk) = (&self.state.comparison.conflicts.get(&id)?.path, id.chunk);
        Some(match resolution {
            Resolution::Choose(server) | Resolution::Override(server) => {
                format!("conflict choose {path} (chunk {chunk}) --from {}", self.server_label(server))
            }
            Resolution::Release => format!("conflict release {path} (chunk {chunk})"),
        })
    }

    fn describe_discard(&self, RepairChunk { chunk, way, .. }: RepairChunk) -> String {
        let path = self.state.chunks.get(chunk).map(|meta| self.path_label(meta.ino)).unwrap_or_default();
        let action = match way {
            RepairWay::Acknowledge => return format!("damaged --acknowledge {path} (chunk {chunk})"),
            RepairWay::Zeros => "zero all data".to_owned(),
            RepairWay::BadBlocks => "zero the corrupt blocks".to_owned(),
            RepairWay::Stale(server) => {
                format!("revert to the stale replica on {}", self.server_label(server))
            }
        };
        format!("discard-damaged {path} (chunk {chunk}: {action})")
    }

    /// Describes a recursive change only once, although it takes at least one request per directory.
    fn describe_goal(&mut self, caller: Caller, request: SetStorage) -> Option<String> {
        let SetStorage { ino, goal, changes, below } = request;
        if self.engine.set_goal_walk(caller.conn, below.is_some())? && below.is_some() {
            return None;
        }
        let count =
            goal.map(|goal| goal.goal.map_or_else(|| "cluster".to_owned(), |count| count.to_string()));
        let max = goal.and_then(|goal| goal.max).map(|max| format!("--max {max}"));
        let changes = changes.into_iter().map(|change| change.to_string());
        let recursive = below.map(|_| "--recursive".to_owned());
        let words: Vec<String> = count.into_iter().chain(max).chain(changes).chain(recursive).collect();
        Some(format!("goal set {} {}", self.path_label(ino), words.join(" ")))
    }
}

fn describe_limit(SetRateLimit { subject, rate }: SetRateLimit) -> String {
    let subject = match subject {
        Limited::User(uid) => format!("user {uid}"),
        Limited::Credential(id) => format!("credential {id}"),
    };
    let [ops, bytes] =
        [rate.ops_per_s, rate.bytes_per_s].map(|it| it.map_or("none".to_owned(), |it| it.to_string()));
    format!("limit set {subject} --ops {ops} --bytes {bytes}")
}

fn describe_policy(policy: Policy) -> Option<String> {
    let millis = |value: Option<u64>| value.map(|ms| format!("{ms}ms"));
    let settings = [
        ("max-threshold", policy.max_threshold),
        ("min-threshold", policy.min_threshold),
        ("hot-class", policy.hot_class.map(|class| if class.is_empty() { "any".to_owned() } else { class })),
        ("max-replicas", policy.max_replicas.map(|count| count.to_string())),
        ("replication-budget", policy.replication_budget),
        ("raise-after", millis(policy.raise_after_ms)),
        ("lower-after", millis(policy.lower_after_ms)),
        ("cooldown", millis(policy.cooldown_ms)),
        ("surplus", policy.surplus_permille.map(|permille| format!("{}.{}%", permille / 10, permille % 10))),
    ];
    let changed: Vec<_> =
        settings.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", value?))).collect();
    (!changed.is_empty()).then(|| format!("policy set {}", changed.join(" ")))
}
