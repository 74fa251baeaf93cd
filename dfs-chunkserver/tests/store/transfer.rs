//! Copies of replicas between real disks. The core's tests of moves cover the simulated ones.

use std::time::{Duration, SystemTime};

use dfs_chunkserver::store::Store;
use dfs_disk::real::RealDisk;

use super::packs::packing;
use super::support::*;

#[test]
fn copy_keeps_the_time_of_the_last_change() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [from, to] = dirs.each_ref().map(|dir| {
        let disk = RealDisk::new(dir.path()).unwrap();
        Store::init(&disk, &LABEL).unwrap();
        open(&disk, packing()).0
    });
    let (packed, large, then) = (id(0), id(1), SystemTime::UNIX_EPOCH + Duration::from_secs(1_000));
    from.maintain(1_000).unwrap();
    to.maintain(2_000).unwrap();
    put(&from, 0, 100);
    put(&from, 1, 32 << 10);
    finalize(&from, &[packed, large]);
    std::fs::File::open(dirs[0].path().join(path(large))).unwrap().set_modified(then).unwrap();

    to.import(&from.export(packed).unwrap()).unwrap();
    let exported = from.export(large).unwrap();
    to.stage(&exported, None, [(0, &pattern(1, 32 << 10)[..])].into_iter()).unwrap();
    to.import(&exported).unwrap();
    assert_eq!(to.header(packed).unwrap().written_s, 1_000);
    assert_eq!(std::fs::metadata(dirs[1].path().join(path(large))).unwrap().modified().unwrap(), then);
}
