//! Data versions, and the changes that depend on one.

use dfs_master::core::state::State;
use dfs_master::core::state::command::{Command, CommandResult};
use dfs_master::core::state::ops::{
    Commit, Condition, Create, NsCommand, Publish, Setattr, Stage, Truncate, TruncateBy, Unlink, UnlinkIf,
};
use dfs_master::core::state::protect::ProtectCommand;
use dfs_proto::ids::{Ino, SizeEpoch};
use dfs_proto::meta::{FileVersion, SetTime};
use dfs_proto::status::Status;

use crate::support::{at, genesis, log, reloaded, root};

const FILE: Ino = Ino(2);

fn run(state: &mut State, command: NsCommand) -> Result<(), Status> {
    if let CommandResult::Failed(status) = log(state, Command::Ns(command)) { Err(status) } else { Ok(()) }
}

fn with_file() -> State {
    let mut state = genesis();
    let create = Create { parent: Ino::ROOT, name: "f".into(), mode: 0o644.into(), now: at(1), by: root() };
    run(&mut state, NsCommand::Create(create)).unwrap();
    state
}

fn version(state: &State) -> FileVersion {
    state.ns.getattr(FILE).unwrap().version()
}

fn set_mtime(state: &mut State, sec: i64) {
    let (mtime, now) = (Some(SetTime::At(at(sec))), at(5));
    let set =
        Setattr { ino: FILE, mode: Some(0o600), uid: None, gid: None, atime: None, mtime, now, by: root() };
    run(state, NsCommand::Setattr(set)).unwrap();
}

fn write() -> NsCommand {
    let (size_epoch, mtime, now) = (SizeEpoch(0), Some(SetTime::Now), at(5));
    NsCommand::Commit(Commit {
        ino: FILE,
        size_epoch,
        size_at_least: None,
        mtime,
        atime: None,
        clear_privileges: false,
        now,
    })
}

#[test]
fn only_changes_of_the_contents_change_the_version() {
    let mut state = with_file();
    set_mtime(&mut state, 2);
    assert_eq!(state.ns.getattr(FILE).unwrap().stored_version, 0, "old logs must replay to the same state");
    log(&mut state, Command::Protect(ProtectCommand::KeepDataVersions));
    let by = TruncateBy { caller: root(), by_handle: true };
    let mut seen = Vec::new();
    // The clock stands still, and the mtime returns to a time in the future.
    for change in
        [write(), write(), write(), NsCommand::Truncate(Truncate { ino: FILE, size: 0, now: at(5), by })]
    {
        seen.push(version(&state).data);
        state = reloaded(&state);
        set_mtime(&mut state, 100);
        assert_eq!(Some(&version(&state).data), seen.last());
        run(&mut state, change).unwrap();
        assert!(!seen.contains(&version(&state).data));
    }
}

#[test]
fn conditions_notice_an_edit_that_keeps_size_and_mtime() {
    let mut state = with_file();
    log(&mut state, Command::Protect(ProtectCommand::KeepDataVersions));
    let stage = Stage { parent: Ino::ROOT, name: None, mode: 0o644.into(), now: at(1), by: root() };
    run(&mut state, NsCommand::Stage(stage)).unwrap();
    let before = version(&state);
    run(&mut state, write()).unwrap();
    set_mtime(&mut state, 1);
    let unlink = |version| {
        let unlink = Unlink { parent: Ino::ROOT, name: "f".into(), now: at(6), by: root() };
        NsCommand::UnlinkIf(unlink, UnlinkIf { link: None, ino: FILE, version })
    };
    let publish = |version| {
        let (ino, parent, condition) = (Ino(3), Ino::ROOT, Condition::SameVersion { ino: FILE, version });
        let (name, now, by) = ("f".into(), at(6), root());
        NsCommand::Publish(Box::new(Publish {
            ino,
            parent,
            name,
            condition,
            size: 0,
            mtime: None,
            xattr: None,
            now,
            by,
        }))
    };
    let after = version(&state);
    assert_eq!(FileVersion { data: before.data, ..after }, before);
    for change in [unlink, publish] {
        let state = &mut state.clone();
        assert_eq!(run(state, change(before)), Err(Status::Busy));
        assert_eq!(run(state, change(after)), Ok(()));
        assert_eq!(run(state, unlink(after)), Err(Status::Busy));
    }
}
