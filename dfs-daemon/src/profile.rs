//! Lets a benchmark read the CPU time of this process's [serial parts](dfs_proto::profile).

use std::io::{self, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;

/// Enables profiling if `DFS_PROFILE_DIR` is set. Each connection to the socket `$DFS_PROFILE_DIR/PID` then gets one line per
/// part, with its nanoseconds and its name. Call this after the last fork, and before the parts are created.
pub fn serve_if_requested() {
    let Some(dir) = std::env::var_os("DFS_PROFILE_DIR") else { return };
    let path = Path::new(&dir).join(std::process::id().to_string());
    if let Err(error) = serve(&path) {
        log::warn!("cannot serve the profile at {}: {error}; check DFS_PROFILE_DIR", path.display());
    }
}

fn serve(path: &Path) -> io::Result<()> {
    let listener = UnixListener::bind(path)?;
    dfs_proto::profile::enable();
    let reply = move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            // A reader that has left needs no more lines.
            _ = dfs_proto::profile::report()
                .iter()
                .try_for_each(|(name, ns)| writeln!(stream, "{ns} {name}"));
        }
    };
    std::thread::Builder::new().name("profile".into()).spawn(reply).map(drop)
}
