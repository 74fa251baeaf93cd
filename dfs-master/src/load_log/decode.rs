//! Decodes load log lines into per-second records. The input comes from a disk or a third party and is untrusted.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::{Micros, Timespec};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::line::{Begins, DecisionLine, LOAD_FIELDS, Line, VERSION};
use crate::core::policy::{Decision, Kind, Pace, ServerView, Thresholds};
use crate::core::{ChunkSeen, LoadSecond};

/// The limit on tracked chunks, so that a crafted log cannot exhaust memory.
const CHUNKS_MAX: usize = 4_000_000;

/// The reason why a line is invalid.
#[derive(Debug, thiserror::Error)]
pub enum BadLine {
    #[error("invalid JSON record: {0}")]
    Json(#[from] serde_json::Error),
    #[error("unsupported version {0}; this build reads version {VERSION}")]
    Version(u32),
    #[error("the start of the log is missing: this record depends on earlier ones")]
    NoBegin,
    #[error("the first record lacks {0}")]
    Missing(&'static str),
    #[error("time goes backwards: {now_us} us after {before_us} us")]
    TimeGoesBack { before_us: u64, now_us: u64 },
    #[error("invalid thresholds: {0}")]
    Policy(String),
    #[error("a {0} entry has no valid ID")]
    Nameless(&'static str),
    #[error("incomplete entry for {what} {name}: {why}")]
    Entry { what: &'static str, name: String, why: serde_json::Error },
    #[error("chunk {chunk} refers to unknown server {server}")]
    NoServer { chunk: ChunkId, server: ServerNum },
    #[error("chunk {0} has an empty replica list or a duplicate replica")]
    Replicas(ChunkId),
    #[error("the decision for chunk {0} must be exactly one of raise and lower")]
    NoDecision(ChunkId),
    #[error("the record has more than {CHUNKS_MAX} chunks")]
    TooMany,
}

/// A decoded line.
#[derive(Debug)]
pub struct Decoded {
    pub second: LoadSecond,
    pub begins: Option<Begins>,
    /// The number of seconds before this line that were not written.
    pub lost_seconds: u64,
}

/// Decodes the lines of one file, or of several consecutive files.
#[derive(Debug, Default)]
pub struct Decoder {
    chunks: BTreeMap<ChunkId, Map<String, Value>>,
    servers: BTreeMap<ServerNum, (Map<String, Value>, ServerView)>,
    policy: Option<Thresholds>,
    pace: Option<Pace>,
    budget_bytes: Option<u64>,
    at: Option<Micros>,
}

impl Decoder {
    /// Decodes the next line. The result contains only the chunks that the line names. All others are unchanged, and
    /// were neither read nor written.
    ///
    /// # Errors
    /// If the line is invalid. Later lines then cannot be decoded either.
    pub fn line(&mut self, text: &[u8]) -> Result<Decoded, BadLine> {
        let line: Line = serde_json::from_slice(text)?;
        if line.version != VERSION {
            return Err(BadLine::Version(line.version));
        }
        if line.begins.is_some() {
            // Reset the time too: the clock restarts after a reboot.
            *self = Decoder::default();
        } else if self.at.is_none() {
            return Err(BadLine::NoBegin);
        }
        if let Some(before) = self.at.filter(|before| before.0 > line.at_us) {
            return Err(BadLine::TimeGoesBack { before_us: before.0, now_us: line.at_us });
        }
        self.at = Some(Micros(line.at_us));
        if let Some(policy) = &line.policy {
            self.policy = Some(Thresholds::default().changed_by(policy).map_err(BadLine::Policy)?);
        }
        self.pace = line.pace_permille.map(Pace::of_permille).or(self.pace);
        self.budget_bytes = line.budget_bytes.or(self.budget_bytes);
        for entry in line.servers {
            self.server(entry)?;
        }
        let servers: Vec<ServerView> = self.servers.values().map(|(_, server)| server.clone()).collect();
        let thresholds = self.policy.ok_or(BadLine::Missing("the policy"))?;
        let chunks = line.chunks.into_iter().map(|entry| self.chunk(entry)).collect::<Result<_, _>>()?;
        for chunk in &line.gone {
            self.chunks.remove(chunk);
        }
        let wall = Timespec {
            sec: line.unix_ms.div_euclid(1000),
            nsec: u32::try_from(line.unix_ms.rem_euclid(1000) * 1_000_000).unwrap_or(0),
        };
        let second = LoadSecond {
            at: Micros(line.at_us),
            wall,
            first: line.begins == Some(Begins::Leader),
            thresholds,
            limits: thresholds.limits(&servers),
            pace: self.pace.ok_or(BadLine::Missing("the pace"))?,
            budget_bytes: self.budget_bytes.ok_or(BadLine::Missing("the budget"))?,
            chunks,
            rest: line.rest.unwrap_or_default(),
            gone: line.gone,
            servers,
            decisions: line.decisions.into_iter().map(decision).collect::<Result<_, _>>()?,
        };
        Ok(Decoded { second, begins: line.begins, lost_seconds: line.lost_seconds })
    }

    fn server(&mut self, entry: Map<String, Value>) -> Result<(), BadLine> {
        let num: ServerNum = name(&entry, "server")?;
        let mut fields = self.servers.remove(&num).map_or_else(Map::new, |(fields, _)| fields);
        fields.extend(entry);
        let server = parse_entry(&fields, "server", &num.to_string())?;
        self.servers.insert(num, (fields, server));
        Ok(())
    }

    fn chunk(&mut self, entry: Map<String, Value>) -> Result<ChunkSeen, BadLine> {
        let id: ChunkId = name(&entry, "chunk")?;
        if self.chunks.len() >= CHUNKS_MAX {
            return Err(BadLine::TooMany);
        }
        let fields = self.chunks.entry(id).or_default();
        LOAD_FIELDS.iter().for_each(|field| _ = fields.remove(*field));
        fields.extend(entry);
        let seen: ChunkSeen = parse_entry(fields, "chunk", &id.to_string())?;
        let distinct: BTreeSet<ServerNum> = seen.view.replicas.iter().copied().collect();
        if distinct.is_empty() || distinct.len() != seen.view.replicas.len() {
            return Err(BadLine::Replicas(id));
        }
        if let Some(server) = distinct.into_iter().find(|server| !self.servers.contains_key(server)) {
            return Err(BadLine::NoServer { chunk: id, server });
        }
        Ok(seen)
    }
}

fn name<T: DeserializeOwned>(entry: &Map<String, Value>, what: &'static str) -> Result<T, BadLine> {
    let value = entry.get(what).cloned().ok_or(BadLine::Nameless(what))?;
    serde_json::from_value(value).map_err(|_| BadLine::Nameless(what))
}

fn parse_entry<T: DeserializeOwned>(
    fields: &Map<String, Value>,
    what: &'static str,
    name: &str,
) -> Result<T, BadLine> {
    T::deserialize(fields).map_err(|why| BadLine::Entry { what, name: name.to_owned(), why })
}

fn decision(line: DecisionLine) -> Result<Decision, BadLine> {
    let kind = match (line.raise, line.lower) {
        (Some(copies), None) => Kind::Raise { copies },
        (None, Some(server)) => Kind::Lower { server },
        (None, None) | (Some(_), Some(_)) => return Err(BadLine::NoDecision(line.chunk)),
    };
    Ok(Decision { chunk: line.chunk, kind, reason: line.inputs })
}
