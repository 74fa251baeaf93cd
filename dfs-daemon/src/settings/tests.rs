//! Tests that a configuration file is equivalent to the command line.

use std::io::Write;

use clap::Parser;
use tempfile::NamedTempFile;

use super::*;

#[derive(Parser, Debug)]
#[command(name = "x")]
struct Cli {
    #[command(subcommand)]
    command: Sub,
}

#[derive(clap::Subcommand, Debug)]
enum Sub {
    Init,
    Run(Run),
}

#[derive(clap::Args, Debug)]
struct Run {
    /// Where
    #[arg(long)]
    data: PathBuf,
    #[arg(long, alias = "lease", default_value_t = 6000, value_parser = clap::value_parser!(u64).range(500..=60_000))]
    lease_ms: u64,
    #[arg(long = "label")]
    labels: Vec<String>,
    #[arg(long)]
    quiet: bool,
    #[arg(long)]
    name: Option<String>,
    place: Option<PathBuf>,
    #[command(flatten)]
    file: FileArgs,
}

fn file(text: &str) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

fn read_with(path: &Path, more: &[&str]) -> Result<Read<Cli>, SettingsError> {
    let mut argv: Vec<OsString> = vec!["x".into(), "run".into(), "--config".into(), path.into()];
    argv.extend(more.iter().map(OsString::from));
    Settings::read(argv, Some("run"))
}

fn run(read: Read<Cli>) -> Run {
    match read.args.command {
        Sub::Run(run) => run,
        Sub::Init => panic!("init"),
    }
}

const ALL: &str = "data = '/d'\nlease-ms = 700\nlabel = ['a=b', 'c=d']\nquiet = true\nplace = '/p'\n";

#[test]
fn file_sets_the_same_options_as_the_command_line() {
    let file = file(ALL);
    let run = run(read_with(file.path(), &[]).unwrap());
    assert_eq!((run.data.as_path(), run.lease_ms, run.quiet), (Path::new("/d"), 700, true));
    assert_eq!((run.labels, run.place), (vec!["a=b".to_owned(), "c=d".to_owned()], Some("/p".into())));
    assert_eq!((run.name, run.file.log_level), (None, "info".to_owned()));
}

#[test]
fn command_line_overrides_the_file() {
    let file = file(ALL);
    let run = run(read_with(file.path(), &["--lease-ms", "800", "--label", "e=f", "/q"]).unwrap());
    assert_eq!((run.lease_ms, run.labels, run.place), (800, vec!["e=f".to_owned()], Some("/q".into())));
    assert_eq!(run.data, Path::new("/d"));
}

#[test]
fn other_subcommands_take_no_file() {
    let read = Settings::<Cli>::read(vec!["x".into(), "init".into()], Some("run")).unwrap();
    assert!(matches!(read.args.command, Sub::Init) && read.printed.is_none());
    let none = Settings::<Cli>::read(vec!["x".into(), "run".into()], Some("run"));
    assert!(none.unwrap_err().to_string().contains("--data"));
}

#[test]
fn unknown_key_error_lists_the_valid_keys() {
    for text in ["data = '/d'\nlease_ms = 1\n", "config = '/x'\n", "[run]\ndata = '/d'\n"] {
        let message = read_with(file(text).path(), &[]).unwrap_err().to_string();
        assert!(
            message.contains("unknown key") && message.contains("lease-ms") && message.contains("place"),
            "{message}"
        );
        assert!(!message.contains("print-config"), "{message}");
    }
}

#[test]
fn errors_name_the_file_and_the_cause() {
    for (text, word) in [
        ("data = '/d'\nlease-ms = 1\n", "1 is not in 500..=60000"),
        ("data = '/d'\nlease-ms = 'soon'\n", "invalid digit"),
        ("data = '/d'\nlease-ms = true\n", "a string or a number"),
        ("data = ['/d']\n", "found an array"),
        ("lease-ms = 90s # comment\n", "must be quoted"),
        ("lease-ms = 700\nlease = 800\n", "the same option"),
        ("data = '/d'\nquiet = 1\n", "expected true or false"),
        ("data = '/d'\nquiet = \n", "line 2"),
        ("data = '/d'\nlog-level = 'loud'\n", "log-level"),
    ] {
        let file = file(text);
        let message = read_with(file.path(), &[]).unwrap_err().to_string();
        assert!(message.contains(word) && message.contains(&file.path().display().to_string()), "{message}");
        assert_eq!(message.lines().count(), 1, "{message}");
    }
    let message = read_with(Path::new("/nowhere/x.toml"), &[]).unwrap_err().to_string();
    assert!(message.contains("/nowhere/x.toml") && message.contains("--config"), "{message}");
}

#[test]
fn printed_config_round_trips() {
    let from = file(ALL);
    let printed = read_with(from.path(), &["--print-config", "--name", "n \"1\""]).unwrap().printed.unwrap();
    assert!(printed.contains("lease-ms = 700 # the file"), "{printed}");
    assert!(printed.contains("# the command line") && printed.contains("log-level = \"info\" # default"));
    let again = read_with(file(&printed).path(), &["--print-config"]).unwrap();
    let values = |text: &str| text.parse::<toml::Table>().unwrap();
    assert_eq!(values(&printed), values(&again.printed.clone().unwrap()));
    assert_eq!(run(again).name.as_deref(), Some("n \"1\""));
}

#[test]
fn reload_reports_changed_options() {
    let mut file = file("data = '/d'\nlog-level = 'info'\n");
    let mut settings = read_with(file.path(), &["--lease-ms", "900"]).unwrap().settings;
    assert_eq!(settings.read_again().unwrap().1, []);
    file.write_all(b"name = 'n'\nlease-ms = 1000\n").unwrap();
    let (_, changes) = settings.read_again().unwrap();
    // The command line still wins over the file.
    let name = Change { key: "name".into(), from: "unset".into(), to: "\"n\"".into() };
    assert_eq!(changes, std::slice::from_ref(&name));
    settings.mark_applied(&name);
    assert_eq!(settings.read_again().unwrap().1, []);
}

#[test]
fn aliases_and_windows_files_are_accepted() {
    let from = file("\u{feff}data = '/d'\r\nlease = 700\r\nquiet = 'Yes'\r\nname = 1.5\r\n");
    let printed = read_with(from.path(), &["--print-config"]).unwrap().printed.unwrap();
    for line in ["lease-ms = 700 # the file", "quiet = true", "name = \"1.5\""] {
        assert!(printed.contains(line), "{printed}");
    }
}
