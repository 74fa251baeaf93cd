//! The namespace from outside: against a reference model, rule by rule, and as a checkpoint.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops there")]

mod acl;
mod aim;
mod keys;
mod listing;
mod versions;
mod model;
mod protection;
mod rules;
mod sequences;
mod checkpoint;
mod support;
mod uploads;
