//! `dfs mirror` between two clusters in the production configuration, with rsync as the oracle.

mod blocks;
mod copies;
mod faults;
mod interruptions;
mod refusals;
mod restores;

use std::path::Path;

use dfs_tests::cluster::Cluster;

use crate::shell::Shell;

/// The scripts start in the source directory `$S`, and the target is `$T`.
const FUNCTIONS: &str = r#"
S=$MNT/project T=$BACKUP/mnt/copy; cd "$S"
# at_source COMMAND..., at_target COMMAND...: runs `dfs dev COMMAND` on that cluster.
at_source() { dfs dev "$1" --dir "$LOCAL/cluster" "${@:2}"; }
at_target() { dfs dev "$1" --dir "$BACKUP/cluster" "${@:2}"; }
SOURCE=$(at_source addr):/ TARGET=$(at_target addr)
RUN=(dfs mirror run "$SOURCE" "$T" --source-credential "$LOCAL/reader.credential")
mirror() { "${RUN[@]}" "$@"; }
# copied FILTER [OPTION...]: runs the mirror, and selects from the report on its last snapshot.
copied() { mirror --json "${@:2}" | jq -c ".copied[-1] | $1"; }
snap() { dfs snapshot create "$S" "$1" >/dev/null; }
copies() { json '[.snapshots[].name] | join(" ")' snapshot list "$T"; }
# rest DIR: prints what rsync does not compare: exact times and flags.
rest() (
  cd "$1"
  find . -printf '%p %T@\n' | sort
  find . \( -type f -o -type d \) -print0 | sort -z | xargs -0 lsattr -d
)
same() {
  is '' rsync -naHAXci --delete --numeric-ids --filter='-x trusted.dfs.mirror*' "$1/" "$2/"
  diff <(rest "$1") <(rest "$2")
  is '' python3 "$SCRIPTS/holes.py" "$1" "$2"
  is '' bash -c 'cd "$0"; getfattr -hRP -m ^trusted.dfs.mirror-progress .' "$2"
}
# agrees NAME [COPY]: the target's snapshot equals the source's.
agrees() { same "$S/.snapshots/$1" "$T/.snapshots/${2:-$1}"; }
scramble() { python3 "$SCRIPTS/scramble.py" "$S" "$MNT/outside" "$@"; }
"#;

struct Sites {
    source: Cluster,
    target: Cluster,
}

impl Sites {
    /// Takes the options of `dfs dev up` for each cluster.
    fn new(source: &[&str], target: &[&str]) -> Sites {
        Sites::unconfined(source, target).with_reader()
    }

    fn unconfined(source: &[&str], target: &[&str]) -> Sites {
        std::thread::scope(|scope| {
            let target = scope.spawn(|| Cluster::production(target));
            Sites::of(Cluster::production(source), target.join().unwrap())
        })
    }

    fn of(source: Cluster, target: Cluster) -> Sites {
        ["project", "outside"].into_iter().for_each(|dir| std::fs::create_dir(source.path(dir)).unwrap());
        Sites { source, target }
    }

    /// Creates the source's credential as the manual recommends.
    fn with_reader(self) -> Sites {
        _ = self
            .source
            .join("reader", &["--role", "client", "--path", "/project", "--ro", "--squash", "none"]);
        self
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/protection/mirror");
        let backup = self.target.mount().parent().unwrap().to_owned();
        let variables = format!("BACKUP={} SCRIPTS={}", backup.display(), scripts.display());
        Shell::new(&self.source).run(&format!("{variables}{FUNCTIONS}{script}"))
    }
}
