//! Checks the histories of concurrent calls on three mounts. `tests/GUARANTEES.md` describes the rules and the workloads.
//!
//! `DFS_HISTORY_SECONDS` sets the duration of each test in `pairs` and `streams`, and `DFS_HISTORY_SEED` its seed.
//! `DFS_HISTORY_ONLY` selects the cases or workloads whose description contains this text.

mod check;
mod dead_holder;
mod history;
mod lost_reply;
mod model;
mod pairs;
mod planted;
mod process;
mod rig;
mod settings;
mod streams;
