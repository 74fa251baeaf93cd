//! Appends one JSON line for each run of a tool, with its date, commit, command and results. `scripts/reliability.sh`
//! builds the tables of docs/evidence/reliability.md from these lines.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use serde_json::{Value, json};

use crate::real::clock;

/// The option that names the report file. It is omitted from the recorded command.
const OPTION: &str = "--report";

/// Appends a run to `file`, if one is given.
///
/// # Errors
/// When the file cannot be written.
pub fn add(file: Option<&Path>, tool: &str, results: &Value) -> anyhow::Result<()> {
    let Some(path) = file else { return Ok(()) };
    let record = json!({
        "tool": tool,
        "date": clock::today(),
        "commit": commit(),
        "command": command(tool, std::env::args().skip(1)),
        "figures": results,
    });
    let file = OpenOptions::new().create(true).append(true).open(path);
    // A single write lets several tools append concurrently.
    file.and_then(|mut file| file.write_all(format!("{record}\n").as_bytes()))
        .with_context(|| format!("cannot add to {}", path.display()))
}

fn command(tool: &str, args: impl Iterator<Item = String>) -> String {
    let mut words = vec![tool.to_owned()];
    let mut args = args.peekable();
    while let Some(arg) = args.next() {
        if arg == OPTION {
            args.next();
        } else if !arg.starts_with(&format!("{OPTION}=")) {
            words.push(arg);
        }
    }
    words.join(" ")
}

/// Returns the commit of the source tree, with a plus sign if the tree has uncommitted changes.
fn commit() -> String {
    let git = |args: &[&str]| {
        let output =
            Command::new("git").arg("-C").arg(env!("CARGO_MANIFEST_DIR")).args(args).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let Some(commit) = git(&["rev-parse", "--short=8", "HEAD"]) else { return "unknown".to_owned() };
    // Changes to documents do not affect the program.
    let changed = git(&["status", "--porcelain", "--", "*.rs", "*.toml", "Cargo.lock"]);
    if changed.is_some_and(|changed| changed.is_empty()) { commit } else { format!("{commit}+") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_command_omits_the_report_option() {
        let of = |args: &str| command("powercut", args.split(' ').map(str::to_owned));
        assert_eq!(of("--fs xfs --report /tmp/x --cuts 5"), "powercut --fs xfs --cuts 5");
        assert_eq!(of("--report=/tmp/x --cuts 5"), "powercut --cuts 5");
    }
}
