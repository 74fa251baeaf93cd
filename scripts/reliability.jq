# Renders the tables of docs/evidence/reliability.md: `scripts/reliability.sh --render`. $parts names the long tests.
# Counts of the same test are added up, and times show the maximum.

def commas: tostring | [match("^([0-9]{1,3})(([0-9]{3})*)$")] | if length == 0 then error("no number") else .[0].captures
  | [.[0].string] + [.[1].string | scan("[0-9]{3}")] | join(",") end;
def total(f): map(f) | add // 0;
def worst(f): map(f) | max // "-";
def row: "| " + (map(tostring) | join(" | ")) + " |";
def head: row, (map("---") | "|" + join("|") + "|");
def verdict: if . == 0 then "0" else "**\(.)**" end;
# Removes duplicates and keeps the order.
def each_once: reduce .[] as $x ([]; if index([$x]) then . else . + [$x] end);
def runs: map("\(.date) (\(.commit))") | unique | join(", ");
# Merges adjacent slices.
def seed_ranges: map(.figures | [.first, .first + .seeds - 1]) | sort
  | reduce .[] as $slice ([]; if .[-1][1] == $slice[0] - 1 then .[-1][1] = $slice[1] else . + [$slice] end)
  | map("\(.[0] | commas) to \(.[1] | commas)") | join("; ");
def of($all; $tool): $all | map(select(.tool == $tool));
def section($title; $records; $text):
  if ($records | length) == 0 then empty else "", "### \($title)", "", $text, "" end;

[inputs] as $all
| of($all; "simulate") as $sim
| of($all; "powercut") as $cuts
| of($all; "crashimages") as $images
| of($all; "flips") as $flips
| of($all; "matrix") as $matrix
| of($all; "planted") as $planted
| of($all; "long") as $long
| (
  (["Test", "Size", "Violations", "Date (commit)"] | head),
  ($sim | select(length > 0) | [
    "Simulated clusters",
    "\(total(.figures.seeds) | commas) seeds, \(total(.figures.faults | add // 0) | commas) faults, \(total(.figures.operations) | commas) operations, \(total(.figures.simulated_s) | commas) simulated seconds, \(total(.figures.degraded_changes) | commas) changes during a lasting fault",
    (total(.figures.violations) | verdict), runs] | row),
  ($matrix | select(length > 0) | [
    "Real faults on real processes",
    "\(map(.figures.row) | unique | length) faults, \(length) runs, \(total(.figures.operations) | commas) operations, \(map(select(.figures.violations == 0)) | length) passed",
    (total(.figures.violations) | verdict), runs] | row),
  ($cuts | select(length > 0) | [
    "Power cuts",
    "\(total(.figures.cuts) | commas) cuts, \(total(.figures.fsyncs) | commas) fsyncs acknowledged",
    (total(.figures.violations) | verdict), runs] | row),
  ($images | select(length > 0) | [
    "Crash images",
    "\(total(.figures.images) | commas) images after \(total(.figures.flushes) | commas) flushes",
    (total(.figures.violations) | verdict), runs] | row),
  ($flips | select(length > 0) | [
    "Flipped bits",
    "\(total(.figures.flips) | commas) flips, \(total(.figures.mended + .figures.rewritten) | commas) repaired, \(total(.figures.refused) | commas) unrecoverable blocks refused",
    (total(.figures.violations) | verdict), runs] | row),
  ($planted | select(length > 0) | [
    "Mutations",
    "\(map(select(.figures.found)) | length) of \(length) detected",
    (map(select(.figures.found | not)) | length | verdict), runs] | row),
  ($long | select(length > 0) | [
    "Long tests",
    "\(map(select(.figures.passed)) | length) of \($parts | split(" ") | length) parts passed",
    (map(select(.figures.passed | not)) | length | verdict), runs] | row),

  section("Simulated clusters"; $sim; "`simulate`, seeds \($sim | seed_ranges). Faults: "
    + ($sim | map(.figures.faults | to_entries) | add // [] | group_by(.key) | sort_by(-total(.value))
      | map("\(.[0].key) (\(total(.value) | commas))") | join(", ")) + "."),

  section("Power cuts"; $cuts; "`powercut`. The cluster is *usable* when a write, an fsync and a read succeed. Times are maxima."),
  ($cuts | select(length > 0)
    | (["Filesystem", "Hosts", "Masters", "Cuts", "Of all hosts", "During recovery", "Operations", "fsyncs", "Time until usable (s)", "Time to read all (s)", "Violations"] | head),
      (group_by([.figures.fs, .figures.hosts, .figures.masters])[]
        | [.[0].figures.fs, .[0].figures.hosts, .[0].figures.masters // 1, (total(.figures.cuts) | commas), (total(.figures.of_all) | commas),
           (total(.figures.in_recovery) | commas), (total(.figures.operations) | commas), (total(.figures.fsyncs) | commas),
           worst(.figures.usable_s), worst(.figures.readable_s), (total(.figures.violations) | verdict)] | row)),

  section("Flipped bits"; $flips; "`flips`"),
  ($flips | select(length > 0)
    | (["In data", "In checksum tables", "In headers", "Blocks repaired", "Sectors rewritten", "Unrecoverable blocks refused", "Violations"] | head),
      ([(total(.figures.data) | commas), (total(.figures.tables) | commas), (total(.figures.headers) | commas),
        (total(.figures.mended) | commas), (total(.figures.rewritten) | commas), (total(.figures.refused) | commas),
        (total(.figures.violations) | verdict)] | row)),

  section("Real faults"; $matrix; "`matrix`, or `matrix --row NAME` for one row. Times are those of the longest call, in seconds; calls under 0.1 s show as 0. A row fails if a call exceeds its bound by more than \($matrix | worst(.figures.slack_s // 1)) s. *Convergence* is the time from the end of the workload until every chunk is at its goal."),
  ($matrix | select(length > 0)
    | (["Row", "Fault", "Idle files: read (bound)", "Active files: read, write, metadata (bound)", "Convergence"] | head),
      (. as $runs | map(.figures.row) | each_once[] as $name | $runs | map(select(.figures.row == $name))
        | [$name + (if total(.figures.violations) > 0 then " **(failed)**" else "" end), .[0].figures.fault,
           "\(worst(.figures.still_s)) (\(worst(.figures.still_bound_s)))",
           "\(worst(.figures.read_s)), \(worst(.figures.write_s)), \(worst(.figures.name_s)) (\(worst(.figures.bound_s)))",
           worst(.figures.rest_s)] | row)),

  section("Long tests"; $long; "`scripts/test-long.sh PART`. The script has each part's commands."
    + (($parts | split(" ")) - ($long | map(.figures.part)) | if length == 0 then "" else " **Not run:** \(join(", "))." end)),
  ($long | select(length > 0)
    | (["Part", "Minutes", "Result", "Date (commit)"] | head),
      (sort_by(.figures.part)[] | [.figures.part, (.figures.seconds / 60 | ceil), (if .figures.passed then "passed" else "**failed**" end), ([.] | runs)] | row)),

  section("Mutations"; $planted; "`scripts/planted.sh`. [The records](reliability/planted.jsonl) give each injected bug, and the test or simulator seed that detected it."
    + ($planted | map(.figures | select(.found | not) | " **Missed: \(.mistake).**") | join("")))
)
