//! The steps of a set-up, which are printed, or performed and reported one by one.

use anyhow::Context;
use dfs_manage::progress::Progress;

use crate::output::{print_json, say};

type Action<'a> = Box<dyn FnOnce() -> anyhow::Result<()> + 'a>;

pub(super) struct Plan<'a> {
    /// Whether services are to be started.
    pub(super) starts: bool,
    /// Each with its action, unless it is done already.
    steps: Vec<(String, Option<Action<'a>>)>,
    notes: Vec<String>,
    next: Vec<String>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(starts: bool) -> Plan<'a> {
        Plan { starts, steps: Vec::new(), notes: Vec::new(), next: Vec::new() }
    }

    /// Adds a step. `what` is an imperative phrase.
    pub(super) fn step(&mut self, what: impl Into<String>, action: impl FnOnce() -> anyhow::Result<()> + 'a) {
        self.steps.push((what.into(), Some(Box::new(action))));
    }

    /// Records a fact that makes a step needless.
    pub(super) fn found(&mut self, fact: impl Into<String>) {
        self.steps.push((fact.into(), None));
    }

    /// Adds something that the administrator should know.
    pub(super) fn note(&mut self, note: impl Into<String>) {
        self.notes.push(note.into());
    }

    /// Adds lines on what to do afterwards.
    pub(super) fn next(&mut self, text: &str) {
        self.next.extend(text.lines().map(str::to_owned));
    }

    pub(super) fn run(self, is_dry: bool, json: bool) -> anyhow::Result<()> {
        let mut reported = Vec::new();
        for (what, action) in self.steps {
            let state = match action {
                None => "found",
                Some(_) if is_dry => "would",
                Some(action) => {
                    let _progress = Progress::show(what.clone());
                    action().with_context(|| format!("cannot {what}"))?;
                    "done"
                }
            };
            if !json {
                say!("{state:5}  {what}");
            }
            reported.push(serde_json::json!({ "step": what, "state": state }));
        }
        if json {
            return print_json(
                &serde_json::json!({ "steps": reported, "notes": self.notes, "next": self.next }),
            );
        }
        self.notes.iter().for_each(|note| say!("note   {note}"));
        if is_dry {
            say!("Nothing was changed.");
        } else if !self.next.is_empty() {
            println!();
            self.next.iter().for_each(|line| say!("{line}"));
        }
        Ok(())
    }
}
