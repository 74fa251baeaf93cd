#!/usr/bin/env bash
# Runs the tests that do not fit into CI. Run it before a release, and after changing replication, the store, groups of masters or the mount.
# Needs the same machine as scripts/test.sh. SEEDS sets the number of simulated clusters (default 1950). Each run tries new seeds, and
# SEED repeats those of an earlier one. target/test-long.log records the commit, the seed and the result of every run.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"
[ "$(id -u)" = 0 ] || die "run as root: the tests mount filesystems"
build_for_tests
seed=${SEED:-$((SRANDOM + 1000))}
# The scripts below have seeds of their own.
unset SEED
run="$(date -u +%FT%TZ) $(git describe --always --dirty) SEED=$seed"
trap 'echo "$run exit=$? seconds=$SECONDS" | tee -a target/test-long.log' EXIT
say "simulator, from seed $seed"
"$bin/simulate" --seed "$seed" --seeds "${SEEDS:-1950}"
say "protected files during lasting faults"
"$bin/simulate" --seed "$seed" --seeds 200 --degraded true
say "erasure coding amid faults"
"$bin/simulate" --seed "$seed" --seeds 400 --coding true
say "restores of the metadata"
"$bin/simulate" --seed "$seed" --seeds 200 --restore-metadata
say "crowds amid faults"
"$bin/simulate" --seed "$seed" --seeds 20 --crowd 6,6,16,40
say "large events with 300 simulated servers and clients"
PROFILE=dev scripts/bench-scale.sh --servers 300 --clients 300 --files 100000 --seconds 3
say "power cuts during conversions"
for fs in ext4 xfs; do scripts/delay.sh 1 "$bin/powercut" --conversions --spread each --fs $fs --cuts 12; done
mapfile -t rows < <("$bin/matrix" --list | awk '/^(protected|failover)-/ { print "--row=" $1 }')
"$bin/matrix" "${rows[@]}"
scripts/planted.sh --few
say "further differential runs"
test_cargo test --profile dev --workspace --locked --quiet --test clients -- --ignored --test-threads 2 differential::
say "a large directory"
test_cargo test --profile dev --workspace --locked --quiet --test clients -- --ignored directories::
say "disk caches"
scripts/test-cache.sh names 1000000
"$bin/differential" --disk-caches --files --seed 3 --steps 6000
"$bin/differential" --disk-caches --data --seed 6 --steps 800
say "POSIX suites and differential runs with writebehind"
MOUNT_OPTIONS=writebehind scripts/posix.sh
# Two mounts contend for the same directories. One mount keeps its grants.
"$bin/differential" --writebehind --steps 15000
"$bin/differential" --writebehind --steps 15000 --mounts 1
"$bin/differential" --writebehind --files --seed 2 --steps 2000
"$bin/differential" --writebehind --data --defaults --steps 800
scripts/test-compat.sh mounts
say "rolling upgrades from each release"
scripts/test-compat.sh upgrade
say "snapshot mirrors: long histories, many kills, and a cluster of 0.3.0"
test_cargo test --profile dev --workspace --locked --quiet --test protection -- --ignored --test-threads 2 mirror::
scripts/test-compat.sh mirror
say "Linux 5.10 and 6.1"
scripts/test-kernel.sh
say "the release files on Debian 11 and on arm64"
scripts/release.sh
scripts/test-release.sh
say "stress tools"
scripts/stress.sh
say "databases on a group of masters"
MASTERS=3 scripts/databases.sh 6
say "an hour of applications under faults"
scripts/test-applications.sh --seed "$seed" --minutes 60
say "200 restarts and 200 crashes of a client under load"
DFS_RESTARTS=200 test_cargo test --profile dev --workspace --locked --quiet --test faults -- --test-threads 1 restart::load
say "a gateway that is killed during a concat"
scripts/test-gateway.sh long_webhdfs.py
say "completions of uploads after the loss of a chunk server or a gateway"
scripts/test-gateway.sh long_uploads.py
say "Kubernetes and Podman"
scripts/test-kubernetes.sh
say "Samba and NFS"
scripts/test-samba.sh
scripts/test-nfs.sh
say "automounts, and upgrades from the previous release under systemd"
scripts/test-systemd.sh
scripts/test-install.sh
scripts/check.sh docs
say "all passed"
