//! Restarts and crashes under a verified workload on two mounts, with a failover and a dead chunk server on the way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::*;

const RECORD: usize = 16;

/// The workload's view of the test.
struct Load {
    roots: [PathBuf; 2],
    stops: AtomicBool,
    /// Calls on the first mount may fail.
    crashes: bool,
    steps: AtomicU64,
}

/// A xorshift generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }

    fn index(&mut self, bound: usize) -> usize {
        usize::try_from(self.below(bound as u64)).unwrap()
    }
}

impl Load {
    fn runs(&self) -> bool {
        self.steps.fetch_add(1, Ordering::Relaxed);
        // Leaves a slow machine some time for the restart.
        std::thread::sleep(Duration::from_millis(2));
        !self.stops.load(Ordering::Relaxed)
    }

    /// Returns `None` for an error that a crash may cause, and panics on any other.
    fn allowed<T>(&self, mount: usize, what: &str, result: io::Result<T>) -> Option<T> {
        let is_of_crash = |error: &io::Error| {
            matches!(error.raw_os_error(), Some(libc::EIO | libc::ESTALE | libc::ECONNABORTED))
        };
        match result {
            Err(error) if self.crashes && mount == 0 && is_of_crash(&error) => None,
            result => Some(result.unwrap_or_else(|error| panic!("{what} on mount {mount}: {error}"))),
        }
    }

    /// Appends numbered records. Returns those that must be in the file: all, or after crashes those that an fsync covered.
    fn append(&self, mount: usize, name: &str) -> Vec<String> {
        let (mut required, mut number) = (Vec::new(), 0);
        while self.runs() {
            let opened = File::options().append(true).open(self.roots[mount].join(name));
            let Some(mut file) = self.allowed(mount, "open", opened) else { continue };
            let mut written = Vec::new();
            while self.runs() {
                number += 1;
                let record = format!("{mount} {number:013}\n");
                let Some(()) = self.allowed(mount, "append", file.write_all(record.as_bytes())) else {
                    break;
                };
                written.push(record);
                if number % 16 == 0 {
                    let Some(()) = self.allowed(mount, "fsync", file.sync_data()) else { break };
                    required.append(&mut written);
                }
            }
            required.extend(written.into_iter().filter(|_| !self.crashes));
        }
        required
    }

    /// Writes ranges of up to 1.5 MiB around a chunk boundary, and compares them through both mounts.
    fn overwrite(&self, mount: usize) {
        const START: u64 = (64 << 20) - (1 << 20);
        let (mut random, mut model) = (Random(7 + mount as u64), vec![0; 3 << 20]);
        let (name, len) = (format!("data{mount}"), model.len());
        let file = open(&self.roots[mount].join(&name));
        file.write_all_at(&model, START).unwrap();
        while self.runs() {
            let most = if random.below(16) == 0 { len / 2 } else { 3 * PAGE };
            let (at, count) = (random.index(len / 2), 1 + random.index(most));
            model[at..at + count].fill(random.below(256).to_le_bytes()[0]);
            file.write_all_at(&model[at..at + count], START + at as u64).unwrap();
            let (at, mut read) = (random.index(len - 5 * PAGE), vec![0; 5 * PAGE]);
            let other = (random.below(20) == 0).then(|| open(&self.roots[1 - mount].join(&name)));
            other.as_ref().unwrap_or(&file).read_exact_at(&mut read, START + at as u64).unwrap();
            assert!(read == model[at..at + read.len()], "wrong data at {at} of {name}");
        }
        file.sync_all().unwrap();
    }

    /// Creates, renames and removes files, and compares the directory through the other mount.
    fn change_names(&self, mount: usize) {
        let name = format!("names{mount}");
        let (dir, mut random, mut model) = (self.roots[mount].join(&name), Random(3), BTreeMap::new());
        fs::create_dir(&dir).unwrap();
        while self.runs() {
            let [a, b] = [0, 1].map(|_| random.below(20).to_string());
            match model.remove(&a) {
                None => {
                    fs::write(dir.join(&a), &b).unwrap();
                    model.insert(a, b);
                }
                Some(text) if random.below(2) == 0 => {
                    fs::rename(dir.join(a), dir.join(&b)).unwrap();
                    model.insert(b, text);
                }
                Some(_) => fs::remove_file(dir.join(a)).unwrap(),
            }
            if random.below(100) == 0 {
                let read = |entry: fs::DirEntry| {
                    (entry.file_name().into_string().unwrap(), fs::read_to_string(entry.path()).unwrap())
                };
                let listed = fs::read_dir(self.roots[1 - mount].join(&name)).unwrap().map(Result::unwrap);
                assert_eq!(listed.map(read).collect::<BTreeMap<_, _>>(), model);
            }
        }
    }

    /// Increments a counter under a lock. Returns how often.
    fn count(&self, mount: usize) -> u64 {
        let (file, mut increments) = (open(&self.roots[mount].join("counter")), 0);
        while self.runs() {
            lock(&file);
            let value = String::from_utf8(content(&file).unwrap()).unwrap().parse::<u64>().unwrap();
            file.write_all_at((value + 1).to_string().as_bytes(), 0).unwrap();
            rustix::fs::flock(&file, FlockOperation::Unlock).unwrap();
            increments += 1;
        }
        increments
    }

    /// Keeps a mapped page dirty.
    fn map(&self) {
        let (mapping, mut value) = (map(&open(&self.roots[0].join("mapped"))), 0);
        while self.runs() {
            assert_eq!(u64::from_ne_bytes(std::array::from_fn(|at| mapping.get(at))), value);
            value += 1;
            mapping.store(0, &value.to_ne_bytes());
        }
        mapping.sync().unwrap();
        assert_eq!(fs::read(self.roots[1].join("mapped")).unwrap()[..8], value.to_ne_bytes());
    }

    /// Changes a file's data and another's size on the second mount. The first must see each change at once.
    fn watch_for_stale_reads(&self) {
        let [writer, sized] = ["register", "sized"].map(|name| open(&self.roots[1].join(name)));
        drop(sized);
        let (mut reader, mut value) = (None, 0_u64);
        while self.runs() {
            value += 1;
            writer.write_all_at(&value.to_ne_bytes(), 0).unwrap();
            open(&self.roots[1].join("sized")).set_len(value).unwrap();
            reader = reader.or_else(|| self.allowed(0, "open", File::open(self.roots[0].join("register"))));
            // A descriptor that holds nothing continues, whatever became of one call.
            let read = reader.as_ref().and_then(|file| self.allowed(0, "read", content(file)));
            assert!(
                read.as_ref().is_none_or(|data| *data == value.to_ne_bytes()),
                "{read:?} instead of {value}"
            );
            let size =
                self.allowed(0, "stat", fs::metadata(self.roots[0].join("sized"))).map(|file| file.len());
            assert!(size.is_none_or(|size| size == value), "{size:?} instead of {value}");
        }
        assert_eq!(content(&reader.unwrap()).unwrap(), value.to_ne_bytes());
    }

    /// Waits until the workload has made progress.
    fn await_steps(&self, count: u64) {
        let goal = self.steps.load(Ordering::Relaxed) + count;
        until("progress", || self.steps.load(Ordering::Relaxed) >= goal);
    }
}

/// Stops the workload, also after a panic.
struct Stop<'a>(&'a Load);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.stops.store(true, Ordering::Relaxed);
    }
}

/// Checks that every record is whole, in its writer's order and there once, and that none of `required` is missing.
fn check_appends(path: &Path, required: &[String]) {
    let text = fs::read_to_string(path).unwrap();
    let records: Vec<&str> = text.split_inclusive('\n').collect();
    assert!(records.iter().all(|record| record.len() == RECORD), "a torn record in {}", path.display());
    for writer in ["0", "1"] {
        let own: Vec<_> = records.iter().filter(|record| record.starts_with(writer)).collect();
        assert!(own.is_sorted_by(|a, b| a < b), "a repeated record in {}", path.display());
    }
    let present: BTreeSet<&str> = records.into_iter().collect();
    let missing: Vec<_> = required.iter().filter(|record| !present.contains(record.as_str())).collect();
    assert!(missing.is_empty() && !required.is_empty(), "{} lacks {missing:?}", path.display());
}

/// Runs `disturb` repeatedly under the workload.
fn under_load(crashes: bool, rounds: u32, mut disturb: impl FnMut(&mut [Installed; 2], u32)) {
    let cluster = Cluster::production(&[]);
    let mut mounts = ["a", "b"].map(|name| Installed::mount(&cluster, name, "supervise"));
    [("shared", ""), ("own", ""), ("counter", "0")]
        .iter()
        .for_each(|(name, text)| fs::write(cluster.path(name), text).unwrap());
    let mut operator = Shell::start(Command::new("bash"));
    let dev = format!("{} dev", binaries().join("dfs").display());
    let (state, leader) = (cluster.local("cluster"), cluster.leader());
    let roots = [0, 1].map(|nth| mounts[nth].at.clone());
    let load = &Load { roots, stops: AtomicBool::new(false), crashes, steps: AtomicU64::new(0) };
    std::thread::scope(|scope| {
        let stop = Stop(load);
        let appenders = [(0, "shared"), (1, "shared"), (0, "own")]
            .map(|(mount, name)| scope.spawn(move || load.append(mount, name)));
        scope.spawn(|| load.watch_for_stale_reads());
        let mut counters = Vec::new();
        for mount in (0..2).filter(|_| !crashes) {
            scope.spawn(move || load.overwrite(mount));
            scope.spawn(move || load.change_names(mount));
            counters.push(scope.spawn(move || load.count(mount)));
        }
        if !crashes {
            scope.spawn(|| load.map());
        }
        let mut random = Random(11);
        for round in 0..rounds {
            load.await_steps(20 + random.below(200));
            if round == rounds / 3 {
                cluster.send_signal(&leader, Signal::KILL);
            } else if round == rounds / 3 * 2 {
                operator.run(&format!("{dev} kill --dir {} cs1", state.display())).unwrap();
            }
            disturb(&mut mounts, round);
        }
        load.await_steps(200);
        drop(stop);
        let [first, second, own] = appenders.map(|appender| appender.join().unwrap());
        check_appends(&cluster.path("shared"), &[first, second].concat());
        check_appends(&cluster.path("own"), &own);
        let increments: u64 = counters.into_iter().map(|counter| counter.join().unwrap()).sum();
        assert_eq!(fs::read_to_string(cluster.path("counter")).unwrap(), increments.to_string());
    });
}

#[test]
fn restarts_cause_no_error() {
    let (rounds, mut postponed) = (rounds(12), Vec::new());
    under_load(false, rounds, |mounts, round| {
        // A call that waits for the failover or for the dead server postpones the restart.
        until("restart", || mounts[round as usize % 2].restart().map_err(|why| postponed.push(why)).is_ok());
    });
    assert!(postponed.iter().all(|why| why.contains("the running client continues")), "{postponed:?}");
    println!("{} restarts were postponed: {postponed:#?}", postponed.len());
}

#[test]
fn crashes_repeat_no_append_and_hide_no_loss() {
    under_load(true, rounds(12), |mounts, _| mounts[0].crash());
}
