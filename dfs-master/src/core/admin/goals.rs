//! Sets and shows the goals and storage settings of files and directories.

use dfs_proto::admin::{GOAL_BATCH, GOAL_MAX, Goal, GoalReport, GoalSet, SetStorage, ShowGoal};
use dfs_proto::ids::Ino;
use dfs_proto::status::Status;
use serde_bytes::ByteBuf;

use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Caller;
use crate::core::state::command::Command;
use crate::core::state::namespace::has_goal;
use crate::core::state::ops;
use crate::core::state::storage::StorageCommand;
use crate::core::{Core, placement};

/// The inodes that one request covers.
struct Part {
    inos: Vec<Ino>,
    inner: Vec<Ino>,
    next: Option<u64>,
}

impl Core {
    /// Joins the notes on the consequences of an accepted request.
    fn note_on(&self, request: &SetStorage) -> Option<String> {
        let on_hosts = request.goal.and_then(|goal| self.note_on_hosts(goal));
        let notes = on_hosts.into_iter().chain(self.notes_on_settings(request));
        notes.reduce(|all, next| format!("{all}. {next}"))
    }

    pub(crate) fn set_goal(&mut self, caller: Caller, request: SetStorage) -> Result<(), Status> {
        let SetStorage { ino, goal, below, .. } = request;
        let kind = self.state.ns.getattr(ino).map_err(|_gone| Status::NotFound)?.kind;
        let refused = if ino.is_in_snapshot() {
            Some("a snapshot is read-only; its files follow the goals of the live ones".to_owned())
        } else if has_goal(kind) {
            goal.and_then(|goal| self.refuse_goal(goal, below.is_none()))
                .or_else(|| self.refuse_settings(&request))
        } else {
            Some("only files and directories have goals".to_owned())
        };
        if refused.is_some() {
            return self.respond(caller, &GoalSet { refused, ..GoalSet::default() });
        }
        let Part { inos, inner, next } = match below {
            None => Part { inos: vec![ino], inner: Vec::new(), next: None },
            Some(cookie) => self.entries_below(ino, cookie)?,
        };
        let ns = &self.state.ns;
        let other = inos.into_iter().filter(|ino| self.state.is_changed_by(*ino, &request));
        let (dirs, files): (Vec<Ino>, Vec<Ino>) = other.partition(|ino| ns.dir(*ino).is_ok());
        let set = GoalSet {
            refused: None,
            note: if below.is_none() { self.note_on(&request) } else { None },
            files: files.len() as u64,
            dirs: dirs.len() as u64,
            inner,
            next,
        };
        let inos = [dirs, files].concat();
        if inos.is_empty() {
            self.reply_when_durable(caller, &set);
            return Ok(());
        }
        let command = match (goal, request.changes) {
            (Some(goal), changes) if changes.is_empty() => Command::SetGoal(ops::SetGoal { inos, goal }),
            (goal, changes) => Command::Storage(StorageCommand::Set { inos, goal, changes }),
        };
        self.propose(None, command, Then::Goal(caller, Box::new(set))).map(drop)
    }

    /// Returns the next batch of a directory's entries after `cookie` that can have a goal.
    fn entries_below(&self, dir: Ino, cookie: u64) -> Result<Part, Status> {
        let listing = self.state.ns.readdir(dir, cookie, GOAL_BATCH, false)?;
        let last = listing.entries.last().map(|entry| entry.cookie);
        let entries = listing.entries.iter().filter(|entry| has_goal(entry.kind));
        let inner = listing.entries.iter().filter(|entry| entry.kind == dfs_proto::meta::FileKind::Dir);
        Ok(Part {
            inos: entries.map(|entry| entry.ino).collect(),
            inner: inner.map(|entry| entry.ino).collect(),
            next: last.filter(|_| !listing.end),
        })
    }

    /// Returns why a goal is refused, with the valid range. `now`: also check it against the servers that accept
    /// replicas. A recursive change skips that check, so that it continues if a server fails.
    fn refuse_goal(&self, requested: Goal, now: bool) -> Option<String> {
        let (servers, _) = placement::takers(self.cluster.candidates());
        let known = self.listed_servers().count();
        let goal = requested.goal.map_or(self.state.goal(), usize::from);
        let most = servers.min(usize::from(GOAL_MAX));
        if now && requested.goal.is_some() && !(1..=most).contains(&goal) {
            return Some(match (goal, most) {
                (_, 0) => "no server accepts replicas; check `dfs server list`".to_owned(),
                (0, _) => format!("the goal cannot be 0; use 1 to {most}"),
                _ => format!(
                    "a goal of {goal} needs more servers: {servers} of {known} accept replicas; use 1 to {most}"
                ),
            });
        }
        let max = usize::from(requested.max?);
        if max < goal || max > usize::from(GOAL_MAX) {
            return Some(format!(
                "a maximum of {max} replicas is invalid with a goal of {goal}; use {goal} to {GOAL_MAX}"
            ));
        }
        None
    }

    fn note_on_hosts(&self, goal: Goal) -> Option<String> {
        let (servers, hosts) = placement::takers(self.cluster.candidates());
        let goal = goal.goal.map(usize::from).filter(|goal| *goal > hosts && hosts < servers)?;
        Some(format!(
            "the {servers} available servers are on {hosts} hosts, so some of the {goal} replicas \
             will share a host"
        ))
    }

    pub(crate) fn show_goal(&self, request: ShowGoal) -> Result<GoalReport, Status> {
        let ns = &self.state.ns;
        let kind = ns.getattr(request.ino).map_err(|_gone| Status::NotFound)?.kind;
        let (servers, hosts) = placement::takers(self.cluster.candidates());
        let small = |number: usize| u8::try_from(number).unwrap_or(u8::MAX);
        let goal = self.state.goal_at(request.ino);
        Ok(GoalReport {
            path: ByteBuf::from(ns.path_of(request.ino).unwrap_or_default()),
            dir: kind == dfs_proto::meta::FileKind::Dir,
            own: ns.goal_of(request.ino),
            goal: small(goal),
            max: small(self.most_replicas(request.ino)),
            cluster_goal: small(self.state.goal()),
            policy_max: small(self.state.policy.max_replicas),
            servers: u32::try_from(servers).unwrap_or(u32::MAX),
            hosts: u32::try_from(hosts).unwrap_or(u32::MAX),
            settings: self.state.settings_at(request.ino).clone(),
        })
    }
}
