#!/usr/bin/env bash
# Plants known mistakes, one at a time, and says which part of the suite finds each: the simulator, or a test. Fails if
# one goes unnoticed, or if the suite complains without any.
# Usage: scripts/planted.sh [--build | --few | MISTAKE...]; SEED and SEEDS choose the simulated clusters, JOBS how many run at once.
# REPORT names a file that gets a line of JSON for each, for scripts/reliability.sh. --build only builds.
# The seed in the last recorded run is tried first.
. "$(dirname "$0")/lib.sh"
cd "$root"
need_packages attr fuse3 jq
seed=${SEED:-1} seeds=${SEEDS:-2000} jobs=${JOBS:-$(nproc)}
target=$root/target/planted
source=dfs-proto/src/planted.rs
recorded=docs/evidence/reliability/planted.jsonl
# Those of a few seeds each, from each part of the protocol.
few=(AckOneShort SkipDataSync ServeWithoutLease NewMasterDoesNotWait SkipZero ReuseIds
  BackfillTrustsCrc RecoveryTrustsDigest PowerCutTrustsDigest RestoredDiskTrustsDigest)
# What the simulator can't reach, or not within the seeds here, is a test's: package, target, name.
declare -A tests=(
  [SkipReadBound]="dfs-client --test client stale_or_corrupt_reads_are_retried_on_another_replica"
  [ReopenWithoutLock]="dfs-client --test client handle_with_a_lock_fails_with_its_session"
  [CloseTakesError]="dfs-client --test client loss_reported_by_write_is_also_reported_by_close_and_fsync"
  [LossNotRecorded]="dfs-master --test core_flows rebooted_replica_becomes_the_base_after_a_bounded_wait"
  [MergeUnverified]="dfs-chunkserver --test store flipped_data_bit_is_detected_before_a_read_or_merge"
  [SyncErrorForgotten]="dfs-chunkserver --test store failed_sync_fails_the_replica_permanently"
  [SuspectForgotten]="dfs-chunkserver --test store failed_sync_is_remembered_until_a_reboot"
  [BegunOnTrash]="dfs-chunkserver --lib backfill_starts_only_after_the_old_replica_is_deleted"
  [MovedUnheld]="dfs-chunkserver --lib write_at_any_step_of_a_move_is_kept"
  [CacheUnsettled]="dfs-master --test core_flows read_grant_follows_finalization_of_abandoned_writes"
  [GoneIsEmpty]="dfs-chunkserver --lib deleted_replica_is_not_reported_as_never_written"
  [DeleteFromInventory]="dfs-master --test core_flows unknown_replica_is_left_alone"
  [DropBesideOthers]="dfs-master --test core_flows punched_chunk_with_other_writers_is_dropped_when_idle"
  [DurableBeforeSync]="dfs-chunkserver --lib durable_write_is_acknowledged_after_every_disk_has_synced"
  [BackfillTrustsCrc]="dfs-chunkserver --lib backfill_copies_exactly_the_blocks_whose_contents_changed"
  [RecoveryTrustsDigest]="dfs-master --test core_flows member_that_missed_a_write_in_flight_is_excluded"
  [PowerCutTrustsDigest]="dfs-master --test core_flows members_that_differ_after_a_power_cut_do_not_both_stay"
  [RestoredDiskTrustsDigest]="dfs-master --test core_flows replica_from_an_old_image_stays_only_if_its_data_is_current"
  [ForgetOps]="dfs-chunkserver --lib write_of_a_dead_primary_is_rolled_forward_once"
  [OvertakenRead]="dfs-chunkserver --lib read_overtaken_by_a_write_is_retried"
  [OldEpochWrite]="dfs-chunkserver --lib truncation_refuses_older_writes"
  [ReplyBeforeDurable]="dfs-master --test core_flows new_session_waits_for_a_log_sync"
  [ContentIdBeforeDurable]="dfs-master --test core_flows content_id_is_withheld_until_its_finalization_is_durable"
  [SessionCutShort]="dfs-master --test core_flows unresponsive_session_ends_with_its_lease"
  [ObeyOlderMaster]="dfs-chunkserver --lib outdated_master_is_rejected"
  [SecretBeforePin]="dfs-auth --test tls joiner_sends_its_secret_only_to_a_master_of_the_tokens_ca"
  [PlaintextFallback]="dfs-auth --test tls credential_never_falls_back_to_plaintext"
  [CiphertextNotFlushed]="dfs-auth --test tls last_ciphertext_of_a_reply_survives_a_full_socket"
)
# Mutations that a test of the target `security` detects, with real processes.
declare -A cluster_tests=(
  [RoleFromHello]=every_operation_is_served_only_to_its_roles
  [ResumeForeignSession]=principal_cannot_act_as_another
  [SealIgnoresPrincipal]=principal_cannot_act_as_another
  [ClaimOutsideExport]=resumed_session_claims_only_what_its_export_allows
)
# Mutations that only a secure cluster can reach. All their seeds run one.
of_secure=(TokenReused RevokedStaysConnected)
# Mutations that only snapshots can reach. Nearly all their seeds take some.
of_snapshots=(SnapshotSkipsFinalize SnapshotSkipsPause TombstoneForHeldChunk WriteToHeldChunk SnapshotSkipsDirRecall)
# Mutations of directory leases and grants. Most of their seeds build trees.
of_trees=(DirLeaseSurvivesChange GrantedDirVisible SnapshotSkipsDirRecall ChangeOvertakesQueue SizeBeforeData
  PendingSizeUnchecked)
# Mutations of queued changes under quotas, and of followers. Most of their seeds share a directory and logs.
of_sharing=(ReservationsIgnored FollowedWithoutFlush)
# Mutations of the clients' disk caches. All their seeds have such caches.
of_caches=(ContentEpochKept CacheFillUnchecked ContentIdSurvivesWrite)
# Mutations of erasure coding. Nearly all their seeds use it.
of_coding=(ReplicasDeletedEarly FragmentsSwapped StripeNotVerified FragmentsShareHost LostFragmentIsZeros)
# Mutations that only a group of masters can reach. All their seeds run with three masters.
of_groups=(ReadWithoutLeaderLease VoteAfterRestart LeaseSurvivesHandOver NotLeaderForUndecided SoleVoterFromOldConf
  UnsyncedWithLearner MarkAboveCommit SoftSurvivesStepDown ContinueSkipsEvent WriteClaimNotLogged SnapshotWithLaterConf)
# Mutations that the simulator, the client's model test and the differential tests must each detect.
everywhere=(PiecesByChunk)
layers=(
  "dfs-client --test client matches_a_byte_array"
  "dfs-tests --test clients bytes_of_files_on_two_mounts_match_a_local_directory"
  "dfs-tests --test clients data_matches_ext4_at_defaults_on_two_mounts"
)
mapfile -t all < <(sed -n '/mistakes! {$/,/^    }$/s/^        \([A-Z][A-Za-z]*\),$/\1/p' $source)
what() { grep -B1 "^        $1,$" $source | sed -n 's|^ */// ||p'; }
where() { grep -rl "planted!($1)" dfs-*/src | paste -sd' '; }

case "${1:-}" in
  --few) chosen=("${few[@]}") ;;
  '' | --build) chosen=("${all[@]}") ;;
  *) chosen=("$@") ;;
esac
for m in "${chosen[@]}"; do [[ " ${all[*]} " == *" $m "* ]] || die "$m is none of ${all[*]}"; done

# Nothing of it is in what is built to be used.
for b in "$bin"/dfs*; do
  [ -f "$b" ] && [ -x "$b" ] && grep -q DFS_PLANTED "$b" && die "$b was built with --cfg dfs_planted: rebuild it"
done

out=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs.XXXXXX")
trap 'rm -rf "$out"' EXIT
# Tests become other users.
chmod 755 "$out"
# build CARGO ARGUMENT...: appends "PACKAGE TARGET<tab>PROGRAM" for each test program to $out/programs.
build() (
  set -o pipefail
  RUSTC_WORKSPACE_WRAPPER=$root/scripts/planted-rustc.sh CARGO_BUILD_BUILD_DIR=$root/target CARGO_INCREMENTAL=0 CARGO_PROFILE_TEST_DEBUG=false \
    cargo "$@" --profile test --locked --quiet --target-dir "$target" --message-format json-render-diagnostics |
    jq -r 'select(.profile.test? and .executable) | (.manifest_path | split("/")[-2] | sub("^tests$"; "dfs-tests")) as $package
      | "\($package) \(if .target.kind == ["lib"] then "--lib" else "--test \(.target.name)" end)\t\(.executable)"' >>"$out/programs"
)
simulate=$target/debug/simulate
say "building with planted mistakes"
targets=$(printf '%s\n' "${tests[@]}" "${layers[@]}" "--test security" | grep -o -- '--test [a-z_]*' | sort -u)
build build --workspace --bin simulate --bin dfs --bin dfs-master --bin dfs-chunkserver --bin dfs-fuse $targets
# The chunk server's unit tests. The other packages give the dependencies the features of the whole workspace, so that none is rebuilt.
build test --no-run --lib -p dfs-chunkserver -p dfs-tests -p dfs-cli -p dfs-fuse -p dfs-gateway
[ "${1:-}" != --build ] || exit 0

# by_seeds MISTAKE FIRST COUNT: prints the oracle and the first seed that fails with the mutation and passes without it.
by_seeds() {
  local log=$out/$1.log first=$2 end=$(($2 + $3)) found shape=(--degraded false --last 0)
  [[ " ${of_groups[*]} " != *" $1 "* ]] || shape+=(--masters 3)
  [[ " ${of_secure[*]} " != *" $1 "* ]] || shape+=(--secure)
  [[ " ${of_snapshots[*]} " != *" $1 "* ]] || shape+=(--snapshots)
  [[ " ${of_trees[*]} " != *" $1 "* ]] || shape+=(--trees)
  [[ " ${of_sharing[*]} " != *" $1 "* ]] || shape+=(--sharing)
  [[ " ${of_caches[*]} " != *" $1 "* ]] || shape+=(--caches true)
  [[ " ${of_coding[*]} " != *" $1 "* ]] || shape+=(--coding true)
  while [ "$first" -lt $end ]; do
    DFS_PLANTED=$1 timeout 900 "$simulate" --seed "$first" --seeds $((end - first)) "${shape[@]}" >"$log" 2>&1 || true
    found=$(sed -n 's/^seed \([0-9]*\): .* violations$/\1/p' "$log")
    [ -n "$found" ] || break
    if "$simulate" --seed "$found" "${shape[@]}" >"$log.without" 2>&1; then
      echo "simulator, \`$(sed -n '3s/^ *\([A-Za-z0-9]*\): \?\(panicked.*\|.*\)$/\1/p' "$log")\`|$found"
      return
    fi
    echo "seed $found fails without a mutation: simulate --seed $found ${shape[*]}" | tee -a "$out/unmutated" >&2
    first=$((found + 1))
  done
  return 1
}

# by_simulation MISTAKE: one line with what found it, and the seed.
by_simulation() {
  local hint
  hint=$(jq -r --arg mistake "$1" '.figures | select(.mistake == $mistake).seed // empty' $recorded)
  { [ -n "$hint" ] && by_seeds "$1" "$hint" 1; } || by_seeds "$1" "$seed" "$seeds" || echo "MISSED: $(tail -n 1 "$out/$1.log")"
}

# by_test MISTAKE PACKAGE TARGET... NAME: the same for a test.
by_test() {
  local log=$out/$1.log program dir=${2/#dfs-tests/tests}
  program=$(awk -F '\t' -v wanted="${*:2:$#-2}" '$1 == wanted { print $2 }' "$out/programs")
  local run=(env -C "$dir" DFS_BIN="$target/debug" TMPDIR="$out" timeout 600 "$program" "${*: -1}")
  "${run[@]}" >"$log" 2>&1 && grep -q '^test result: ok. [1-9]' "$log" || { tail "$log" >&2; echo "MISSED: the test fails without it"; return; }
  DFS_PLANTED=$1 "${run[@]}" >"$log" 2>&1 || true
  if grep -q '^test result: FAILED' "$log"; then echo "\`${*: -1}\`|-"; else echo "MISSED: the test does not fail"; fi
}

# by_cluster_test MISTAKE: by_test with programs that have the mistake too. Needs root, for the mounts.
by_cluster_test() {
  by_test "$1" dfs-tests --test security "${cluster_tests[$1]}"
}

# by_every_layer MISTAKE: the simulator's result, extended by each test in $layers. Needs root, for the mounts.
by_every_layer() {
  local by took layer words result
  IFS='|' read -r by took < <(by_simulation "$1")
  for layer in "${layers[@]}"; do
    read -ra words <<<"$layer"
    result=$(by_test "$1" "${words[@]}")
    if [[ $result == MISSED* ]]; then echo "$result (${words[-1]})"; return; fi
    by+="; ${result%|*}"
  done
  echo "$by|$took"
}

hunt() {
  local begin
  begin=$(now_ms)
  if [[ " ${everywhere[*]} " == *" $1 "* ]]; then by_every_layer "$1" >"$out/$1"
  elif [ -n "${cluster_tests[$1]:-}" ]; then by_cluster_test "$1" >"$out/$1"
  elif [ -n "${tests[$1]:-}" ]; then by_test "$1" ${tests[$1]} >"$out/$1"; else by_simulation "$1" >"$out/$1"; fi
  echo "$((($(now_ms) - begin + 500) / 1000))" >"$out/$1.s"
}

say "${#chosen[@]} mistakes, $jobs at once"
for m in "${chosen[@]}"; do
  while [ "$(jobs -rp | wc -l)" -ge "$jobs" ]; do wait -n; done
  hunt "$m" &
done
wait
missed=0
commit=$(git rev-parse --short=8 HEAD)
[ -z "$(git status --porcelain -- '*.rs' '*.toml' Cargo.lock)" ] || commit=$commit+
# record MISTAKE BY SEED: adds its line to the report.
record() {
  jq -nc --arg mistake "$1" --arg what "$(what "$1")" --arg where "$(where "$1")" --arg by "$2" --arg seed "$3" \
    --arg date "$(date -u +%F)" --arg commit "$commit" --argjson seconds "$(cat "$out/$1.s")" \
    '{tool: "planted", $date, $commit, command: "scripts/planted.sh \($mistake)", figures:
      {$mistake, $what, $where, $by, found: ($by | startswith("MISSED") | not), seed: ($seed | tonumber? // null), $seconds}}' \
    >>"$REPORT"
}
echo "| mistake | what | where | found by | seed | s |"
echo "|---|---|---|---|---|---|"
for m in "${chosen[@]}"; do
  IFS='|' read -r by took <"$out/$m"
  [[ $by == MISSED* ]] && missed=$((missed + 1))
  [ -z "${REPORT:-}" ] || record "$m" "$by" "$took"
  echo "| $m | $(what "$m") | $(where "$m") | $by | ${took:--} | $(cat "$out/$m.s") |"
done
[ $missed = 0 ] || die "$missed of ${#chosen[@]} went unnoticed"
[ ! -e "$out/unmutated" ] || die "$(sort -u "$out/unmutated")"
echo "${#chosen[@]} of ${#chosen[@]} were found"
