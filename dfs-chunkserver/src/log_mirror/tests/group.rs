//! Tests mirrors of a group, whose members have the same history in different files.

use dfs_disk::replace_file;

use super::*;

fn member(id: u8, records: u64) -> Master {
    let mut master = Master { member: Some(u64::from(id)), ..Master::new(id) };
    (1..records).for_each(|_| master.append(100));
    master
}

fn pinned(disk: &SimDisk) -> Option<u64> {
    mirrors(&[disk]).source(&Master::new(1).listing()).map(|id| id.0)
}

#[test]
fn mirror_continues_when_a_single_master_grows_into_a_group() {
    let disk = SimDisk::new(1, 64 << 20);
    let mut master = Master::new(1);
    follow(&mut mirrors(&[&disk]), &master, 99).unwrap();
    master.member = Some(1);
    master.append(100);
    assert_eq!(pinned(&disk), Some(1));
    follow(&mut mirrors(&[&disk]), &master, 99).unwrap();
    assert_is(&disk, A, &master);
    assert_eq!(dirs(&disk).len(), 1);
}

#[test]
fn source_survives_a_restart_and_is_stored_in_a_stable_format() {
    let disk = SimDisk::new(1, 64 << 20);
    follow(&mut mirrors(&[&disk]), &member(3, 5), 99).unwrap();
    assert_eq!(pinned(&disk), Some(3));
    assert_eq!(
        file(&disk, &format!("{A}/source.json")),
        include_bytes!("../../../tests/fixtures/source-v1.json")
    );
}

#[test]
fn mirror_with_a_corrupt_source_is_kept_but_not_continued() {
    let disk = SimDisk::new(1, 64 << 20);
    follow(&mut mirrors(&[&disk]), &member(3, 5), 99).unwrap();
    replace_file(&disk, &format!("{A}/source.json"), b"{").unwrap();
    assert_eq!(pinned(&disk), None);
    follow(&mut mirrors(&[&disk]), &member(3, 6), 99).unwrap();
    assert_is(&disk, A, &member(3, 5));
    assert_is(&disk, B, &member(3, 6));
}

#[test]
fn files_of_two_members_are_not_mixed_even_if_they_begin_alike() {
    let disk = SimDisk::new(1, 64 << 20);
    let first = member(2, 5);
    let second = Master { member: Some(3), ..member(2, 9) };
    let mut set = mirrors(&[&disk]);
    follow(&mut set, &first, 99).unwrap();
    follow(&mut set, &second, 99).unwrap();
    assert_is(&disk, A, &first);
    assert_is(&disk, B, &second);
}

#[test]
fn each_move_keeps_the_newest_complete_mirror() {
    let disk = SimDisk::new(1, 64 << 20);
    let mut set = mirrors(&[&disk]);
    follow(&mut set, &member(2, 5), 99).unwrap();
    follow(&mut set, &member(3, 10), 99).unwrap();
    // Neither of these mirrors is completed.
    for id in [4, 1] {
        let mut next = member(id, 15);
        next.append(3 << 20);
        follow(&mut set, &next, 1).unwrap();
        assert_is(&disk, B, &member(3, 10));
        assert_eq!(pinned(&disk), Some(u64::from(id)));
    }
}

#[test]
fn power_cut_during_a_move_leaves_the_previous_mirror() {
    let before = SimDisk::new(3, 64 << 20);
    let mut set = mirrors(&[&before]);
    follow(&mut set, &member(2, 5), 99).unwrap();
    follow(&mut set, &member(3, 10), 99).unwrap();
    for stop in 0.. {
        let disk = before.fork(100 + stop);
        let mut set = mirrors(&[&disk]);
        disk.stop_after(stop);
        if follow(&mut set, &member(4, 15), 99).is_ok() {
            assert!(stop > 10, "{stop}");
            break;
        }
        disk.power_cut();
        let disk = disk.reopen();
        assert_is(&disk, B, &member(3, 10));
        follow(&mut mirrors(&[&disk]), &member(4, 15), 99).unwrap();
        assert_is(&disk, A, &member(4, 15));
        assert_is(&disk, B, &member(3, 10));
    }
}

#[test]
fn checkpoint_from_the_leader_is_fetched_before_the_log_that_depends_on_it() {
    let disk = SimDisk::new(1, 64 << 20);
    let mut follower = member(2, 5);
    let mut set = mirrors(&[&disk]);
    follow(&mut set, &follower, 99).unwrap();
    follower.durable += 1000;
    follower.checkpoint(500);
    follower.append(100);
    let (has_log, next) = set.next(&follower.listing()).unwrap();
    assert!(!has_log);
    assert!(matches!(next, Next::Read(read) if read.file == LogFile::Snapshot(LogIndex(1005))), "{next:?}");
    follow(&mut set, &follower, 99).unwrap();
    assert_is(&disk, A, &follower);
}

#[test]
fn later_checkpoint_from_the_leader_is_fetched_although_an_earlier_one_is_ahead_of_the_log() {
    let disk = SimDisk::new(1, 64 << 20);
    let mut follower = member(2, 5);
    let mut set = mirrors(&[&disk]);
    follow(&mut set, &follower, 99).unwrap();
    follower.append(100);
    follower.checkpoint(500);
    follow(&mut set, &follower, 1).unwrap();
    follower.durable += 1000;
    follower.checkpoint(500);
    follower.append(100);
    let mut listing = follower.listing();
    listing.source.as_mut().unwrap().gapless_after = LogIndex(1006);
    let (_, next) = set.next(&listing).unwrap();
    assert!(matches!(next, Next::Read(read) if read.file == LogFile::Snapshot(LogIndex(1006))), "{next:?}");
}
