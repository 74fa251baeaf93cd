#!/usr/bin/env bash
# The yardstick.
#   scripts/bench.sh DIR                  one round on any mounted directory
#   scripts/bench.sh compare moosefs      dfs and MooseFS in one sitting, 2 replicas each: a table of ratios, saved
#                                         as docs/bench/compare-moosefs.md; exits 1 when a line misses its bar
# For compare: ROUNDS (1) rounds of each in turn, medians are compared; SIZE (1G) of the big file; TREE, a tar file
# (/usr/include and /usr/share/perl, or so much of them as fits), of which `ulimit -Hn` has to hold twice the entries.
# Beside them run MooseFS with its own syncing on, and libfuse's passthrough_ll: what FUSE costs before any network or replica.
# The bars: no line slower than MooseFS (5 % is equal); create and find 3x as fast; untar, cp, grep and rm 4x, or within 1.25
# times passthrough's time; cached stat and open as fast as passthrough. The line that syncs each write has no bar: MooseFS's
# fsync syncs nothing.
. "$(dirname "$0")/lib.sh"
need_packages fio jq gcc libc6-dev fuse3
bench=$root/scripts/bench
case "${1:-}" in
  "") sed -n '2,11s/^# \{0,1\}//p' "$0"; exit 2 ;;
  compare) [ "${2:-}" = moosefs ] || die "compare with what? Known: moosefs" ;;
  *) exec "$bench/fsbench.sh" "$1" ;;
esac

need_packages moosefs-master moosefs-chunkserver moosefs-client iproute2 perl libfuse3-dev pkg-config
need_fuse
build_optimised
out=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-bench.XXXXXX")
# What is made in here goes to parts of the disk of its own: ext4 without a journal makes new files slowly, for minutes, where
# many were deleted.
chattr +T "$out" 2>/dev/null || true
rounds=${ROUNDS:-1}
trap 'rm -rf "$out"' EXIT
trap 'exit 130' INT TERM
entries_max=$((($(ulimit -Hn) - 2000) / 2))
if [ -z "${TREE:-}" ]; then
  export TREE=$out/tree.tar
  (cd / && find usr/include usr/share/perl) | sed -n "1,${entries_max}p" | tar -C / --no-recursion -cf "$TREE" -T -
fi
entries=$(tar -tf "$TREE" | wc -l)
[ "$entries" -le $entries_max ] || die "$TREE has $entries entries, and passthrough has descriptors for $entries_max: raise ulimit -Hn"
# Each system is up only while it is measured, so that neither pays for the other's memory and dirty pages; what
# it stored goes at the end of all, for the same reason, but for its few large files.
export KEEP=1
# shellcheck disable=SC2046
gcc -O2 -w -o "$out/passthrough_ll" /usr/share/doc/libfuse3-dev/examples/passthrough_ll.c $(pkg-config --cflags --libs fuse3)
# Ticks of all processors so far, and those of them that a virtual machine's host has kept from it.
ticks() { awk '/^cpu / { for (i = 2; i <= 9; i++) all += $i; print all, $9 }' /proc/stat; }
ticks_before=$(ticks)
# measured NAME: that system's round is over.
measured() {
  local now
  now=$(ticks)
  echo "$ticks_before $now" | awk -v name="$1" '{ printf "%s %.1f\n", name, 100 * ($4 - $2) / ($3 - $1) }' >>"$out/steal"
  ticks_before=$now
  # The lines behind a failure work on less than they should, and would look fast.
  ! grep -q FAILED "$out/$1.$round" || die "a workload failed on $1, so no table is written. Is the disk full?"
  find "$out" -mindepth 2 -type f -size +8M -delete
}
# moosefs NAME
moosefs() (
  say "$1, round $round"
  sync
  export ROOT=$out/$1.$round.d MNT=$out/mfs-mnt
  trap '"$bench/moosefs.sh" down >/dev/null 2>&1 || true' EXIT
  "$bench/moosefs.sh" up >/dev/null 2>&1
  "$bench/fsbench.sh" "$MNT" | tee "$out/$1.$round"
)
passthrough() (
  say "passthrough, round $round"
  sync
  mkdir -p "$out/passthrough.$round.d" "$out/through"
  # It has a descriptor for each inode that the kernel knows: those of the tree and of its copy.
  ulimit -n "$(ulimit -Hn)"
  "$out/passthrough_ll" -o source="$out/passthrough.$round.d" "$out/through"
  trap 'umount -l "$out/through"' EXIT
  "$bench/fsbench.sh" "$out/through" | tee "$out/passthrough.$round"
)
for round in $(seq "$rounds"); do
  # No bar goes by it, and it takes the longest.
  if [ "$round" = 1 ]; then
    DURABLE=1 moosefs moosefs-syncing
    measured moosefs-syncing
  fi
  moosefs moosefs
  measured moosefs
  for kind in tcp unix; do
    say "dfs over $kind, round $round"
    sync
    ( flag=(); [ $kind = unix ] || flag=(--tcp)
      export TMPDIR=$out
      start_cluster --replicas 2 "${flag[@]}"
      "$bench/fsbench.sh" "$mnt" | tee "$out/dfs-$kind.$round" )
    measured dfs-$kind
  done
  passthrough
  measured passthrough
done

table=$root/docs/bench/compare-moosefs.md
mkdir -p "$root/docs/bench"
perl - "$out" "$rounds" >"$table.new" <<'P' && status=0 || status=$?
use strict; use warnings;
my ($out, $rounds) = @ARGV; my (%v, @order, %unit);
my @systems = qw(passthrough moosefs-syncing moosefs dfs-tcp dfs-unix);
for my $sys (@systems) { for my $r (1 .. ($sys eq 'moosefs-syncing' ? 1 : $rounds)) {
  open my $f, '<', "$out/$sys.$r" or die "$sys: $!";
  while (<$f>) { my ($n, $x, $u) = split; next unless defined $x;
    push @order, $n unless exists $unit{$n}; $unit{$n} ||= $u // '';
    push @{$v{$n}{$sys}}, $x; } } }
sub median { my @s = sort { $a <=> $b } grep { /^[\d.]+$/ } @{$_[0] || []}; @s ? $s[$#s / 2] : undef }
my ($missed, $lines) = (0, 0);
print "| workload | unit | passthrough | MooseFS, syncing | MooseFS | dfs, TCP | dfs, Unix sockets | ratio | bar |\n", '|---' x 9, "|\n";
for my $n (@order) {
  my %of = map { $_ => scalar median($v{$n}{$_}) } @systems;
  my $faster = sub { my ($t, $o) = @of{'dfs-tcp', $_[0]}; !$t || !$o ? 0 : $unit{$n} eq 'ms' ? $o / $t : $t / $o };
  my ($ratio, $through) = map { $faster->($_) } 'moosefs', 'passthrough';
  my ($bar, $ok) =
      $n eq 'randwrite4k-fsync'           ? ('none', 1)
    : $n =~ /^cached-/                    ? ('passthrough', $through >= 0.95)
    : $n =~ /^(md\d-create|find-ls)$/     ? ('3x', $ratio >= 3)
    : $n =~ /^(untar|cp-r|grep-r|rm-rf)$/ ? ('4x or near passthrough', $ratio >= 4 || $through >= 1 / 1.25)
    :                                       ('1x', $ratio >= 0.95);
  $missed++ unless $ok; $lines++;
  printf "| %s | %.2f | %s |\n", join(' | ', $n, $unit{$n}, map { $_ // 'failed' } @of{@systems}), $ratio, $bar . ($ok ? '' : ' MISSED');
}
print "\nRatio: how many times faster dfs over TCP is than MooseFS. Near passthrough: within 1.25 times its time. $lines lines, $missed missed.\n";
exit($missed ? 1 : 0);
P
{
  echo "# dfs beside MooseFS"
  echo
  echo "One sitting on $(date -u +%F): $(nproc) CPUs, kernel $(uname -r | cut -d- -f1), one disk. Both: a master, three chunk servers and one"
  echo "mount on one machine, 2 replicas. MooseFS $(dpkg-query -W -f='${Version}' moosefs-master) as it comes: it syncs neither data nor metadata"
  echo "on fsync. dfs: fsync puts data on the disks of both replicas and metadata on the master's disk."
  echo "MooseFS, syncing: data at close, metadata with each record; one round. passthrough: libfuse's passthrough_ll on the same disk."
  echo "Made by \`scripts/bench.sh compare moosefs\` ($rounds round(s), SIZE=${SIZE:-1G}, a tree of $entries entries)."
  echo "dfs's programs: ${DFS_BIN:+those of DFS_BIN, not }the packages' profile-guided build."
  echo
  cat "$table.new"
  echo
  echo "Steal time in each round, in %:$(awk '{ of[$1] = of[$1] " " $2 } END { for (name in of) print " " name of[name] }' "$out/steal" | sort | paste -sd';')."
} >"$table"
rm -f "$table.new"
say "$table"
cat "$table"
exit $status
