"""Prints the tables of `bench.sh compare` as Markdown. Exits 1 if a loopback result misses its bar."""

import re
import statistics
import sys
from dataclasses import dataclass, field
from pathlib import Path

DFS = "dfs-tcp"
PEERS = ("moosefs", "seaweedfs")
NAMES = {
    "passthrough": "Passthrough",
    "moosefs-syncing": "MooseFS, syncing",
    "moosefs": "MooseFS",
    "seaweedfs": "SeaweedFS",
    "dfs-unix": "dfs, Unix sockets",
    DFS: "dfs",
}
# Ratios from here to 1 count as equal.
EQUAL = 0.95
# Within this factor of passthrough's time, the cost is FUSE's.
NEAR_PASSTHROUGH = 1.25


@dataclass
class Row:
    name: str
    unit: str
    samples: dict[str, list[int]] = field(default_factory=dict)

    def median(self, system: str) -> int:
        return statistics.median_low(self.samples[system])

    def speedup(self, other: str) -> float:
        """Returns how many times faster dfs is. A figure that was rounded down to 0 counts as 1."""
        ours, theirs = max(self.median(DFS), 1), max(self.median(other), 1)
        return theirs / ours if self.unit == "ms" else ours / theirs

    def best_peer(self) -> str:
        return min((peer for peer in PEERS if peer in self.samples), key=self.speedup)

    def spread(self, system: str) -> float:
        return (max(self.samples[system]) - min(self.samples[system])) / max(self.median(system), 1)

    def bar(self) -> tuple[str, dict[str, float]]:
        """Returns the bar's name and its minimum speedups by system. Reaching one of them is enough."""
        if self.name == "randwrite4k-fsync":
            return "none", {}
        if self.name.startswith("cached-"):
            return "passthrough", {"passthrough": EQUAL}
        if re.fullmatch(r"md\d-create|find-ls", self.name):
            return "3x MooseFS", {"moosefs": 3}
        if self.name in ("untar", "cp-r", "grep-r", "rm-rf"):
            return "4x MooseFS or near passthrough", {"moosefs": 4, "passthrough": 1 / NEAR_PASSTHROUGH}
        return "1x MooseFS", {"moosefs": EQUAL}


def results(directory: Path) -> list[tuple[str, int, Path]]:
    """Returns the system, delay and path of each result, whose name is SYSTEM.DELAY.ROUND."""
    matches = ((re.fullmatch(r"([a-z-]+)\.(\d+)\.\d+", path.name), path) for path in sorted(directory.iterdir()))
    return [(match[1], int(match[2]), path) for match, path in matches if match]


def load(runs: list[tuple[str, Path]]) -> list[Row]:
    rows: dict[str, Row] = {}
    for system, path in runs:
        for line in path.read_text().splitlines():
            name, value, unit = line.split()
            rows.setdefault(name, Row(name, unit)).samples.setdefault(system, []).append(int(value))
    for row in rows.values():
        if sum(map(len, row.samples.values())) != len(runs):
            sys.exit(f"{row.name} is missing from some rounds")
    return list(rows.values())


def print_table(rows: list[Row]) -> None:
    systems = [system for system in NAMES if system in rows[0].samples]
    peers = [peer for peer in PEERS if peer in systems]
    repeated = len(rows[0].samples[DFS]) > 1
    heads = [NAMES[system] for system in systems] + [f"Ratio to {NAMES[peer]}" for peer in peers] + ["Spread"] * repeated
    print("| Workload | Unit | " + " | ".join(heads) + " |\n|---|---|" + "--:|" * len(heads))
    for row in rows:
        cells = [f"{row.median(system):,}" for system in systems]
        for peer in peers:
            ratio = f"{row.speedup(peer):.2f}"
            cells.append(f"**{ratio}**" if len(peers) > 1 and peer == row.best_peer() else ratio)
        if repeated:
            cells.append(f"{max(row.spread(DFS), row.spread(row.best_peer())):.0%}")
        print(f"| `{row.name}` | {row.unit} | " + " | ".join(cells) + " |")


def print_losses(rows: list[Row]) -> None:
    print()
    for peer in (peer for peer in PEERS if peer in rows[0].samples):
        lost = [f"`{row.name}`" for row in rows if round(row.speedup(peer), 2) < 1]
        print(f"- dfs loses to {NAMES[peer]} in: {', '.join(lost) or 'no row'}.")


def check_bars(rows: list[Row]) -> bool:
    """Prints the bars that were missed, and those that need a system that did not run. Returns whether none was missed."""
    missed, unchecked = [], []
    for row in rows:
        name, minimums = row.bar()
        reached = [row.speedup(system) >= least for system, least in minimums.items() if system in row.samples]
        if not minimums or any(reached):
            continue
        if len(reached) == len(minimums):
            missed.append(f"`{row.name}` ({name})")
        else:
            unchecked.append(f"`{row.name}`")
    print(f"- Bars missed: {', '.join(missed) or 'none'}.")
    if unchecked:
        print(f"- Bars not checked, because MooseFS or passthrough did not run: {', '.join(unchecked)}.")
    return not missed


def main(directory: Path) -> int:
    found, passed = results(directory), True
    steal = max(float(line.split()[1]) for line in (directory / "steal").read_text().splitlines())
    print(f"- Steal time: at most {steal}% in a round.")
    for delay in sorted({delay for _, delay, _ in found}):
        runs = [(system, path) for system, its_delay, path in found if its_delay == delay]
        trips = [float(Path(f"{path}.rtt").read_text()) for system, path in runs if system != "passthrough"]
        rows = load(runs)
        print(f"\n### {f'{delay} ms of network delay' if delay else 'Loopback'}\n")
        print(f"Measured round-trip time: {min(trips):.2f} to {max(trips):.2f} ms.\n")
        print_table(rows)
        print_losses(rows)
        if delay == 0:
            passed = check_bars(rows)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
