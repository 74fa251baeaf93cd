//! What a run copies, how little it reads, and a failover to the second site and back.

use super::Sites;
use super::interruptions::TRIGGER;

/// A limited export would refuse moves into the tree, so these tests read with the source's admin credential.
const UNCONFINED: &str = r#"
RUN=(dfs mirror run "${SOURCE}project" "$T" --source-credential "$LOCAL/cluster/admin.credential")
"#;

/// rsync would read the holes, so this compares each file's size, and its text at all offsets that were ever written.
const HUGE_SPARSE_FILES: &str = r#"
S=$MNT/outside T=$BACKUP/mnt/sparse; cd "$S"; RUN=(timeout 120 dfs mirror run "$S" "$T")
max=9223372036854775807; middle=$((1 << 50)) late=$((max - (32 << 20)))
poke() { printf %s "$3" | dd of="$1" seek="$2" oflag=seek_bytes conv=notrunc,fsync status=none; }
probe() {
  local at; stat --printf '%s ' "$1"
  for at in 0 $middle $late; do dd if="$1" bs=4K skip=$at count=1 iflag=skip_bytes status=none | tr -d '\0'; printf ,; done
}
holds() { is "$3" probe "$S/.snapshots/$1/$2"; is "$3" probe "$T/.snapshots/$1/$2"; }
truncate -s 1E empty{1..20}; truncate -s $max ends shrinks; poke grows 0 a
for file in ends shrinks; do poke $file 0 a; poke $file $late z; done
snap one; mirror; holds one empty20 "$((1 << 60)) ,,,"; holds one ends "$max a,,z,"

poke ends $middle m; fallocate -p -o $late -l 4096 ends; poke grows $late z; truncate -s $middle shrinks; truncate -s 1E shrinks
snap two; is true copied .incremental
holds two ends "$max a,m,,"; holds two grows "$((late + 1)) a,,z,"; holds two shrinks "$((1 << 60)) a,,,"

# A comparison of the whole trees searches the target's files too.
truncate -s 1 ends; truncate -s $max ends; poke ends $late y; dfs snapshot remove . two; snap three
is false copied .incremental; holds three ends "$max a,,y,"; says equals timeout 120 dfs mirror verify "$T"
is $((late / 4096 * 4096)) python3 -c "import os; print(os.lseek(os.open('$T/.snapshots/three/ends', os.O_RDONLY), 1 << 30, os.SEEK_DATA))"
"#;

fn follow_random_changes(source: &[&str], target: &[&str], seeds: &str) {
    let sites = Sites::unconfined(source, target);
    sites.run(&format!(
        r#"{UNCONFINED}
        for seed in $(seq {seeds}); do
          echo "seed $seed" >&2; scramble $seed 70; snap s$seed
          # Without the last copy's snapshot, a run compares the whole trees.
          if ((seed % 4 == 3)); then dfs snapshot remove "$S" s$((seed - 1)); fi
          mirror --keep 2; agrees s$seed
        done
        says equals dfs mirror verify "$T"; same "$T/.snapshots/s$seed" "$T""#
    ));
    sites.target.assert_consistent();
}

#[test]
fn copies_follow_random_changes() {
    follow_random_changes(&["--chunk-size", "64KiB"], &[], "1 4");
}

#[test]
#[ignore = "scripts/test-long.sh runs it"]
fn long_random_history_is_copied_to_larger_chunks() {
    follow_random_changes(&["--chunk-size", "64KiB"], &[], "101 124");
}

#[test]
#[ignore = "scripts/test-long.sh runs it"]
fn long_random_history_is_copied_to_smaller_chunks() {
    follow_random_changes(&[], &["--chunk-size", "64KiB"], "201 224");
}

#[test]
fn run_reads_only_what_has_changed() {
    let sites = Sites::new(&[], &["--chunk-size", "1MiB", "--replicas", "1"]);
    sites.run(
        r#"sample tree; fill big 66; truncate -s 1T vast; echo end >> vast; chattr +i tree/one; chattr +a tree/sub
        sqlite3 db 'create table t(x); insert into t values (42)'; snap one
        is false copied .incremental; is 42 sqlite3 "file:$T/.snapshots/one/db?immutable=1" 'select x from t'
        is "$(stat -c %s vast)" stat -c %s "$T/vast"; is end tail -c 4 "$T/vast"
        # One block has the data. The empty first chunk counts as another if a snapshot has kept it from being freed.
        is_sparse() { [ "$(stat -c %b "$T/vast")" -le 16 ]; }; eventually is_sparse
        says 'is up to date' mirror; says 'equals the source' dfs mirror verify "$T"

        # A rename cycle, and a directory that becomes its child's child.
        rm vast; mv big swap; mv db big; mv swap db; mv tree/locked top; mv tree top/tree; snap two
        is '[true,0]' copied '[.incremental, .bytes_read]'; agrees two
        # Only the second chunk changes, and neither the size nor the mtime shows it.
        touch -r db "$LOCAL/time"; echo x | dd of=db bs=1M seek=65 conv=notrunc status=none; touch -r "$LOCAL/time" db; snap three
        is 4096 copied .bytes_read; cmp db "$T/.snapshots/three/db"

        # Without a common snapshot, only files with a new ctime are read.
        touch -r top/in "$LOCAL/time"; put top/in ON; touch -r "$LOCAL/time" top/in
        for name in one two three; do dfs snapshot remove "$S" $name; done
        snap three; is '["three.2",false,3]' copied '[.snapshot, .incremental, .bytes_read]'; is ON cat "$T/top/in"

        # The limit makes 2 MiB take a second, less the first piece and the allowance for late timers.
        dfs snapshot create "$T" mine; fill slow 2; snap four; is true copied '.elapsed_ms >= 800' --bwlimit 2MiB/s --keep 2
        is 'three.2 mine four' copies; agrees four
        # An older snapshot does not replace a newer copy.
        dfs snapshot remove "$S" four; says 'four, is up to date' mirror

        is '["idle","four",2,true]' json '[.state, .last.name, .copies, .recent]' mirror status "$T"
        eventually fails 'older than 1' dfs mirror status "$T" --max-age 1s; exits 2 'not the target' dfs mirror status "$S"
        leader=$(json '.masters[] | select(.role == "leader").name' --master "$TARGET" master list)
        curl -fsS --noproxy '*' -H "Authorization: Bearer $(dfs --master "$TARGET" page --bearer)" "http://$(at_target admin $leader)/metrics" |
          grep -E '^dfs_master_directory_mirror_age_seconds\{inode="[0-9]+",source="'"$SOURCE"'"\} [1-9][0-9]{0,2}\.0$'"#,
    );
    sites.run(HUGE_SPARSE_FILES);
}

#[test]
fn failover_and_failback_copy_only_the_changes() {
    let sites = Sites::new(&[], &[]);
    sites.run(&[TRIGGER, r#"sample tree; snap one; mirror; put unsent lost; chattr +i unsent; mkdir "$T.other"
        says 'Its last copy is one' dfs mirror promote "$T"; is 0 json '.mirrors | length' --master "$TARGET" status
        fails 'not the target of a mirror' mirror

        put "$T/new" work; mv "$T/tree" "$T/moved"; dfs snapshot create "$T" back
        back() { dfs mirror run "$T" "$S" --json "$@"; }
        fails 'add --overwrite' back; back --overwrite > "$LOCAL/report"
        is '[true,5]' jq -c '.copied[0] | [.incremental, .bytes_read]' "$LOCAL/report"
        is lost cat "$S/.snapshots/$(jq -r .saved "$LOCAL/report")/unsent"; same "$T/.snapshots/back" "$S"

        dfs mirror promote "$S"; put newer work; snap two
        # If site 1 is lost again now, site 2 returns to the work of the failover.
        fails interrupted at copying 0 'kill -TERM $PPID; sleep 0.2' --overwrite; says 'last copy is back' dfs mirror promote "$T"; is work cat "$T/new"
        mirror --overwrite --json > "$LOCAL/report"
        is '[null,true,5]' jq -c '[.saved, .copied[0].incremental, .copied[0].bytes_read]' "$LOCAL/report"; agrees two

        # A user who is not root needs only the two credentials.
        dfs --master "$TARGET" token create --role client --output "$LOCAL/token"; install -d -o 5001 "$LOCAL/keys"
        dfs join --token-file "$LOCAL/token" --credential "$LOCAL/keys/target"; cp "$LOCAL/reader.credential" "$LOCAL/keys/source"
        chown 5001 "$LOCAL"/keys/*; user() { as 5001 dfs --credential "$LOCAL/keys/target" mirror "$@"; }
        user run "$SOURCE" "$TARGET:/copy.other" --source-credential "$LOCAL/keys/source"; same "$S/.snapshots/two" "$T.other"
        says equals user verify "$TARGET:/copy.other"; says 'last copy  two' user status "$TARGET:/copy.other""#].concat());
}
