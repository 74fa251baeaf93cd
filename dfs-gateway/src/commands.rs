//! Placeholder, to be replaced by its owner.
pub(crate) fn run_if_named() -> Option<std::process::ExitCode> { None }
