//! The `dfs-chunkserver` binary: parses its arguments, starts a runtime, and runs the server in it.

use std::io::Write;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use dfs_chunkserver::config::{Args, Config};
use dfs_chunkserver::headers::{self, HeadersArgs, HeadersError};
use dfs_chunkserver::run::{needs_credential, run};
use dfs_daemon::kernel::{Feature, Kernel};
use dfs_daemon::settings::Settings;
use dfs_daemon::{descriptors, logging, memory, pages, profile, reload};
use dfs_proto::words::{in_words, printable, wrong_usage};

/// The only subcommand.
const HEADERS: &str = "headers";

/// The exit code after which systemd does not restart the server.
const NO_RESTART: u8 = 2;

fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|first| first == HEADERS) {
        return list_headers();
    }
    match pages::generate_if_requested(|| vec![Args::command()]) {
        Ok(false) => {}
        Ok(true) => return ExitCode::SUCCESS,
        Err(error) => return complain(&error),
    }
    let read = match Settings::<Args>::read(std::env::args_os().collect(), None) {
        Ok(read) => read,
        Err(wrong) => return wrong.report("dfs-chunkserver"),
    };
    let config = match read.args.clone().check() {
        Ok(config) => Config { is_default_listen: !read.settings.is_given("listen"), ..config },
        Err(error) => return complain(&error),
    };
    if let Some(printed) = read.printed {
        print!("{printed}");
        return ExitCode::SUCCESS;
    }
    if let Err(error) = logging::start(&logging::Target::Stderr, &read.args.file.log_level) {
        return complain(&error);
    }
    // The fix of syncfs builds on that of fsync, so a backport of it has both.
    let needed: &[Feature] = if read.args.trust_syncfs { &[] } else { &[Feature::SyncfsErrors] };
    if let Err(error) = Kernel::running().admit(needed) {
        _ = complain(&error);
        return ExitCode::from(NO_RESTART);
    }
    match start(config, read.settings) {
        // A hung disk's threads must not keep the process alive.
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let code = complain(error.as_ref());
            if needs_credential(&error) { ExitCode::from(NO_RESTART) } else { code }
        }
    }
}

fn complain(error: &(dyn std::error::Error + 'static)) -> ExitCode {
    // If standard error is closed, the failure cannot be reported.
    drop(writeln!(std::io::stderr(), "dfs-chunkserver: {}", printable(&in_words(error))));
    ExitCode::FAILURE
}

fn list_headers() -> ExitCode {
    let args = match HeadersArgs::try_parse_from(std::env::args_os().skip(1)) {
        Ok(args) => args,
        Err(wrong) if wrong.use_stderr() => return wrong_usage("dfs-chunkserver", &wrong),
        Err(help) => help.exit(),
    };
    match headers::run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        // The reader has closed the pipe, and reports its own reason.
        Err(HeadersError::Output(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => {
            ExitCode::FAILURE
        }
        Err(error) => complain(&error),
    }
}

fn start(config: Config, settings: Settings<Args>) -> anyhow::Result<()> {
    reload::ignore_hangup();
    descriptors::init();
    // Must precede the first thread, which inherits the setting.
    memory::register_io_flusher();
    profile::serve_if_requested();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(config.threads)
        .thread_name(dfs_chunkserver::WORKER_NAME)
        .enable_all()
        .build()?;
    let (reloaded, paths) = tokio::sync::watch::channel(Vec::new());
    let take = move |args: Args| drop(reloaded.send_replace(args.disks));
    reload::on_hangup_with(runtime.handle(), settings, str::to_owned, (&["disk"], take));
    let result = runtime.block_on(run(config, paths));
    runtime.shutdown_background();
    result
}
