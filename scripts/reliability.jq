# Writes the tables of docs/reliability.md from the records of runs: `jq -nr -f scripts/reliability.jq docs/reliability/*.jsonl`.
# Records of one thing are added up, and the worst of what was measured counts.

def commas: tostring | [match("^([0-9]{1,3})(([0-9]{3})*)$")] | if length == 0 then error("no number") else .[0].captures
  | [.[0].string] + [.[1].string | scan("[0-9]{3}")] | join(",") end;
def total(f): map(f) | add // 0;
def worst(f): map(f) | max // "-";
# Older records lack some.
def counted(f): map(f) | if any(. == null) then "-" else add | commas end;
def row: "| " + (map(tostring) | join(" | ")) + " |";
def head: row, (map("---") | "|" + join("|") + "|");
def verdict: if . == 0 then "0" else "**\(.)**" end;
# In their order, each once.
def each_once: reduce .[] as $x ([]; if index([$x]) then . else . + [$x] end);
def runs: map("\(.date) (\(.commit))") | unique | join(", ");
# Slices that follow each other are one range.
def seed_ranges: map(.figures | [.first, .first + .seeds - 1]) | sort
  | reduce .[] as $slice ([]; if .[-1][1] == $slice[0] - 1 then .[-1][1] = $slice[1] else . + [$slice] end)
  | map("\(.[0] | commas) to \(.[1] | commas)") | join("; ");
def of($all; $tool): $all | map(select(.tool == $tool));
def section($title; $records; $text):
  if ($records | length) == 0 then empty else "", "### \($title)", "", $text, "" end;

[inputs] as $all
| of($all; "simulate") as $slices
# Seeds are added up for each build, the newest first.
| [($slices | map(.commit) | reverse | each_once[]) as $build | $slices | map(select(.commit == $build))] as $builds
| ($builds[0] // []) as $sim
| of($all; "powercut") as $cuts
| of($all; "crashimages") as $images
| of($all; "flips") as $flips
| of($all; "matrix") as $matrix
| of($all; "planted") as $planted
| (
  (["what", "how much", "violations", "run of"] | head),
  ($builds[] | [
    "Simulated clusters",
    "\(total(.figures.seeds) | commas) seeds, \(total(.figures.faults | add // 0) | commas) faults, \(total(.figures.operations) | commas) operations, \(total(.figures.simulated_s) | commas) simulated seconds",
    (total(.figures.violations) | verdict), runs] | row),
  ($matrix | select(length > 0) | [
    "Real faults on real processes",
    "\(map(.figures.row) | unique | length) faults, \(length) runs, \(map(select(.figures.violations == 0)) | length) green",
    (total(.figures.violations) | verdict), runs] | row),
  ($cuts | select(length > 0) | [
    "Power cuts",
    "\(total(.figures.cuts) | commas) cuts, \(total(.figures.fsyncs) | commas) fsyncs acknowledged",
    (total(.figures.violations) | verdict), runs] | row),
  ($images | select(length > 0) | [
    "Crash images",
    "\(total(.figures.images) | commas) images behind \(total(.figures.flushes) | commas) flushes",
    (total(.figures.violations) | verdict), runs] | row),
  ($flips | select(length > 0) | [
    "Flipped bits",
    "\(total(.figures.flips) | commas) flips, \(total(.figures.mended + .figures.rewritten) | commas) mended, \(total(.figures.refused) | commas) blocks refused",
    (total(.figures.violations) | verdict), runs] | row),
  ($planted | select(length > 0) | [
    "Planted mistakes",
    "\(map(select(.figures.found)) | length) of \(length) found",
    (map(select(.figures.found | not)) | length | verdict), runs] | row),

  section("Simulated clusters, by fault"; $sim; "`simulate` of \($sim[0].commit), seeds \($sim | seed_ranges)"),
  ($sim | select(length > 0)
    | (["fault", "times"] | head),
      (map(.figures.faults | to_entries) | add | group_by(.key) | sort_by(-total(.value))[]
        | [.[0].key, (total(.value) | commas)] | row)),

  section("Power cuts"; $cuts; "`powercut`. *Usable* is a write, an fsync and a read that succeed."),
  ($cuts | select(length > 0)
    | (["filesystem", "hosts", "cuts", "of everything", "in a recovery", "operations", "fsyncs", "usable again after, s", "all read within, s", "violations"] | head),
      (group_by([.figures.fs, .figures.hosts])[]
        | [.[0].figures.fs, .[0].figures.hosts, (total(.figures.cuts) | commas), counted(.figures.of_all),
           counted(.figures.in_recovery), (total(.figures.operations) | commas), (total(.figures.fsyncs) | commas),
           worst(.figures.usable_s), worst(.figures.readable_s), (total(.figures.violations) | verdict)] | row)),

  section("Flipped bits"; $flips; "`flips`"),
  ($flips | select(length > 0)
    | (["in data", "in checksum tables", "in headers", "blocks mended", "sectors written anew", "blocks lost everywhere, refused", "violations"] | head),
      ([(total(.figures.data) | commas), (total(.figures.tables) | commas), (total(.figures.headers) | commas),
        (total(.figures.mended) | commas), (total(.figures.rewritten) | commas), (total(.figures.refused) | commas),
        (total(.figures.violations) | verdict)] | row)),

  section("Real faults"; $matrix; "`matrix`, or one with `matrix --row NAME`. The longest call of all runs, and its bound; *still* are reads of files that nobody writes. *At rest* is the time until every chunk has its replicas again."),
  ($matrix | select(length > 0)
    | (["row", "fault", "still, s (bound)", "written: read, write, name, s (bound)", "at rest, s", "green"] | head),
      (. as $runs | map(.figures.row) | each_once[] as $name | $runs | map(select(.figures.row == $name))
        | [$name, .[0].figures.fault,
           "\(worst(.figures.still_s)) (\(worst(.figures.still_bound_s)))",
           "\(worst(.figures.read_s)), \(worst(.figures.write_s)), \(worst(.figures.name_s)) (\(worst(.figures.bound_s)))",
           worst(.figures.rest_s),
           "\(map(select(.figures.violations == 0)) | length) of \(length)"] | row)),

  section("Planted mistakes"; $planted; "`scripts/planted.sh`, or some with `scripts/planted.sh NAME...`. *Seeds* is how many simulated clusters it took."),
  ($planted | select(length > 0)
    | (["mistake", "what", "found by", "seeds"] | head),
      (.[] | .figures | [.mistake, .what, (if .found then .by else "**missed**" end), (.seeds // "-")] | row))
)
