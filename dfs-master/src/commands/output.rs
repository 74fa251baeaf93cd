//! Terminal output: JSON, and lines that contain names or paths.

/// Like `println!`, but escapes control characters, so that the output is exactly one line of text.
macro_rules! print_escaped {
    ($($format:tt)*) => {
        println!("{}", dfs_proto::words::printable(&format!($($format)*)))
    };
}

pub(crate) use print_escaped;

pub(crate) fn print_json(report: &impl serde::Serialize) -> anyhow::Result<()> {
    println!("{}", serde_json::to_string_pretty(report)?);
    Ok(())
}
