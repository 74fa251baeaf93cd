//! Encodes per-second records as load log lines.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, ServerNum};
use serde::Serialize;
use serde_json::{Map, Value};

use super::line::{Begins, DecisionLine, LOAD_FIELDS, LimitsLine, Line, VERSION};
use crate::core::policy::{Decision, Kind, Limits, ServerView, Thresholds};
use crate::core::{ChunkSeen, LoadSecond};

/// Encodes the lines of one file. Remembers earlier lines, so that unchanged fields can be omitted.
#[derive(Debug, Default)]
pub struct Encoder {
    chunks: BTreeMap<ChunkId, Map<String, Value>>,
    servers: BTreeMap<ServerNum, Map<String, Value>>,
    policy: Option<Thresholds>,
    limits: Option<LimitsLine>,
    pace_permille: Option<u16>,
    budget_bytes: Option<u64>,
}

impl Encoder {
    /// Encodes one second as a line, including its newline. If `begins` is set, the encoder must be new. `lost_seconds`
    /// is the number of unwritten seconds before it.
    #[must_use]
    pub fn line(&mut self, second: &LoadSecond, begins: Option<Begins>, lost_seconds: u64) -> Vec<u8> {
        for chunk in &second.gone {
            self.chunks.remove(chunk);
        }
        let Limits { max, min, budget_bytes_per_s, .. } = second.limits;
        let limits = LimitsLine { max_milli: max.0, min_milli: min.0, budget_bytes_per_s };
        let server = |it: &ServerView| changed(&mut self.servers, it.server, it, "server", &[]);
        let chunk = |it: &ChunkSeen| changed(&mut self.chunks, it.view.chunk, it, "chunk", &LOAD_FIELDS);
        let line = Line {
            version: VERSION,
            begins,
            unix_ms: second.unix_ms(),
            at_us: second.at.0,
            lost_seconds,
            policy: if_changed(&mut self.policy, second.thresholds).map(|policy| policy.as_written()),
            limits: if_changed(&mut self.limits, limits),
            pace_permille: if_changed(&mut self.pace_permille, second.pace.permille()),
            budget_bytes: if_changed(&mut self.budget_bytes, second.budget_bytes),
            servers: second.servers.iter().filter_map(server).collect(),
            chunks: second.chunks.iter().filter_map(chunk).collect(),
            gone: second.gone.clone(),
            rest: Some(second.rest).filter(|rest| rest.chunks > 0),
            decisions: second.decisions.iter().map(decision_line).collect(),
        };
        // Serialising into memory fails only for maps with non-string keys, and a line has none.
        let mut bytes = serde_json::to_vec(&line).expect("a line serialises");
        bytes.push(b'\n');
        bytes
    }
}

/// Stores `now`, and returns it if it differs from the last value.
fn if_changed<T: PartialEq + Copy>(last: &mut Option<T>, now: T) -> Option<T> {
    (last.replace(now) != Some(now)).then_some(now)
}

/// Returns the changed fields and the ID field `name`, or `None` if nothing has changed. The fields in `loads` count as
/// changed whenever they are not 0.
fn changed<K: Ord>(
    last: &mut BTreeMap<K, Map<String, Value>>,
    key: K,
    entry: &impl Serialize,
    name: &str,
    loads: &[&str],
) -> Option<Map<String, Value>> {
    let Ok(Value::Object(now)) = serde_json::to_value(entry) else { return None };
    let before = last.entry(key).or_default();
    let mut fields = Map::new();
    for (field, value) in &now {
        let is_load = loads.contains(&field.as_str());
        let is_changed = if is_load { value.as_u64() != Some(0) } else { before.get(field) != Some(value) };
        if is_changed && field != name {
            fields.insert(field.clone(), value.clone());
        }
    }
    if fields.is_empty() {
        return None;
    }
    fields.insert(name.to_owned(), now.get(name)?.clone());
    *before = now;
    Some(fields)
}

fn decision_line(decision: &Decision) -> DecisionLine {
    let (raise, lower) = match &decision.kind {
        Kind::Raise { copies } => (Some(copies.clone()), None),
        Kind::Lower { server } => (None, Some(*server)),
    };
    DecisionLine {
        chunk: decision.chunk,
        raise,
        lower,
        reason: decision.reason.name().to_owned(),
        inputs: decision.reason.clone(),
        why: decision.reason.to_string(),
    }
}
