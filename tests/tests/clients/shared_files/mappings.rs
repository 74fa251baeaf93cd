//! Stores into shared mappings, beside other stores, writes and snapshots.

use std::fs;
use std::os::unix::fs::FileExt;

use dfs_tests::real::mapping::Mapping;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::{MIB, PAGE, Team, as_user, on_both};

fn mismatches(team: &Team, name: &str, expected: impl Fn(usize) -> u8) -> [usize; 2] {
    [0, 1].map(|mount| {
        fs::read(team.path(mount, name))
            .unwrap()
            .iter()
            .enumerate()
            .filter(|(at, byte)| **byte != expected(*at))
            .count()
    })
}

#[test]
fn ranks_on_two_mounts_fill_one_array() {
    let team = &Team::up();
    // With 8 bytes, each page has runs of changed bytes for several requests.
    for (name, element, len, syncs_every) in
        [("bytes", 1, PAGE, 20), ("numbers", 8, MIB / 4, usize::MAX), ("rows", 5000, 4 * MIB, 100)]
    {
        let expected =
            |at: usize| if at % element % 2 == 1 { 0 } else { u8::try_from(1 + at / element % 255).unwrap() };
        as_user(|| {
            let files = [0, 1].map(|mount| team.open(mount, name, 0));
            files[0].set_len(len as u64).unwrap();
            on_both(|rank| {
                let mapping = Mapping::new(&files[rank], 0, len).unwrap();
                for (nth, start) in (rank * element..len).step_by(2 * element).enumerate() {
                    mapping.store(start, &Vec::from_iter((start..len.min(start + element)).map(expected)));
                    if nth % syncs_every == syncs_every - 1 {
                        mapping.sync().unwrap();
                    }
                }
                mapping.sync().unwrap();
            });
            assert_eq!(mismatches(team, name, expected), [0, 0], "{name}");
        });
    }
}

#[test]
fn stores_undo_no_write_to_other_bytes_of_their_page() {
    const LEN: usize = 600;
    let team = &Team::up();
    for (name, writer, flags) in [("remote", 1, 0), ("direct", 0, libc::O_DIRECT), ("cached", 0, 0)] {
        as_user(|| {
            let (mapped, written) = (team.open(0, name, 0), team.open(writer, name, flags));
            let _reader = (name == "cached").then(|| fs::File::open(team.path(1, name)).unwrap());
            mapped.set_len(LEN as u64).unwrap();
            on_both(|side| {
                let mapping = Mapping::new(&mapped, 0, LEN).unwrap();
                for at in (side..LEN).step_by(2) {
                    if side == 0 {
                        mapping.store(at, b"x");
                        std::thread::sleep(std::time::Duration::from_micros(500));
                    } else {
                        written.write_all_at(b"x", at as u64).unwrap();
                    }
                }
                mapping.sync().unwrap();
            });
            assert_eq!(mismatches(team, name, |_| b'x'), [0, 0], "{name}");
        });
    }
}

#[test]
fn stores_into_an_array_undo_no_write_to_other_bytes_of_their_words() {
    const LEN: usize = 16 * PAGE;
    let team = &Team::up();
    as_user(|| {
        let (mapped, written) = (team.open(0, "array", 0), team.open(1, "array", 0));
        mapped.set_len(LEN as u64).unwrap();
        // Each round of stores takes several writes, and the other mount's writes fall between them.
        let is_written = |at: usize| at % 128 == 1;
        on_both(|side| {
            if side == 1 {
                let mut all = (0..LEN).filter(|at| is_written(*at));
                return all.try_for_each(|at| written.write_all_at(b"w", at as u64)).unwrap();
            }
            let mapping = Mapping::new(&mapped, 0, LEN).unwrap();
            for round in 1..=20 {
                (0..LEN).step_by(4).for_each(|at| mapping.store(at, &[round]));
                mapping.sync().unwrap();
            }
        });
        let expected = |at| if is_written(at) { b'w' } else { 20 * u8::from(at % 4 == 0) };
        assert_eq!(mismatches(team, "array", expected), [0, 0]);
    });
}

#[test]
fn second_store_into_one_byte_fails_and_changes_nothing_there() {
    let team = &Team::up();
    as_user(|| {
        let files = [0, 1].map(|mount| team.open(mount, "file", 0));
        files[0].write_all_at(b"0...", 0).unwrap();
        let [first, second] = files.each_ref().map(|file| Mapping::new(file, 0, PAGE).unwrap());
        first.store(0, b"1a");
        second.store(0, b"2");
        second.store(2, b"b");
        assert_eq!([first.sync(), second.sync(), second.sync()], [Ok(()), Err(Errno::IO), Ok(())]);
        assert_eq!((fs::read(team.path(0, "file")).unwrap(), second.get(0)), (b"1ab.".to_vec(), b'1'));
        // Stores in turn do not conflict, and neither does a store after a hole in its page.
        for (round, mapping) in [&first, &second, &second, &first].into_iter().enumerate() {
            fallocate(&files[round % 2], FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 1, 2)
                .unwrap();
            mapping.store(0, &[mapping.get(0) + 1]);
            mapping.sync().unwrap();
        }
        assert_eq!(fs::read(team.path(1, "file")).unwrap(), b"5\0\0.");
    });
}

#[test]
fn snapshot_has_the_stores_that_preceded_it() {
    let team = &Team::up();
    // Without descriptors, starting a program writes nothing back.
    let map = |mount, name| {
        let file = team.open(mount, name, 0);
        file.set_len(2).unwrap();
        Mapping::new(file, 0, PAGE).unwrap()
    };
    let mappings = [map(0, "alone"), map(0, "shared"), map(1, "shared")];
    mappings.iter().zip([0, 0, 1]).for_each(|(mapping, at)| mapping.store(at, b"x"));
    _ = team.cluster.dfs(&["snapshot", "create", team.path(0, "").to_str().unwrap(), "before"]);
    mappings[0].store(1, b"y");
    mappings[0].sync().unwrap();
    let kept =
        ["alone", "shared"].map(|name| fs::read(team.path(1, ".snapshots/before").join(name)).unwrap());
    assert_eq!(kept, [b"x\0", b"xx"]);
}
