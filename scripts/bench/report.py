"""Prints the table of bench.sh as Markdown. For each row, system and delay, it uses the latest run in the file SAMPLES."""

import json
import os
import statistics
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import print_table

PEERS = {"moosefs": "MooseFS", "cephfs": "CephFS", "glusterfs": "GlusterFS", "seaweedfs": "SeaweedFS"}
NAMES = {"dfs": "dfs"} | PEERS | {"local": "Local FUSE"}
MEANS = {
    "Everyday work": [f"mount.everyday.{name}" for name in ("untar", "rsync", "clone", "write", "sqlite", "status", "read", "rm")],
    "Large files": [f"mount.large.{name}" for name in ("write", "read", "read8", "mmap", "random128k", "random4k", "cold")],
}
LEGEND = """
Times are seconds. The ratio is the best peer's time divided by dfs's, so dfs loses below 1. Local FUSE has no network, and is not a peer.
Round trips are those that one operation of dfs waits for. CPU seconds are dfs's: application + mount + gateway + chunk servers + masters.
The library's peer is libcephfs, and the mirror's is rsync between two mounts. The peer of WebHDFS and the browser is the HTTP API of
SeaweedFS's filer, which needs no redirect, and for a ZIP sends the single files."""
Sample = dict[str, Any]


@dataclass(frozen=True)
class Line:
    # By system, the rounds in the order of their times.
    rounds: dict[str, list[Sample]]

    def median(self, system: str) -> Sample:
        return self.rounds[system][len(self.rounds[system]) // 2]

    def best_peer(self) -> str | None:
        peers = [peer for peer in PEERS if peer in self.rounds and "dfs" in self.rounds]
        return min(peers, key=lambda peer: self.median(peer)["seconds"], default=None)

    def ratio(self) -> float:
        peer = self.best_peer()
        return float(self.median(peer)["seconds"] / self.median("dfs")["seconds"]) if peer else float("inf")

    def is_bound(self) -> bool:
        """Returns whether even the best peer was stopped."""
        return bool((peer := self.best_peer()) and self.median(peer)["is_over"])

    def ratio_text(self) -> str:
        if not self.best_peer():
            return ""
        text = f"{'over ' * self.is_bound()}{self.ratio():.2f}"
        return f"**{text}**" if self.ratio() < 1 else text

    def time_text(self, system: str) -> str:
        sample = self.median(system)
        return f"over {sample['seconds']:g} s" if sample["is_over"] else f"{sample['seconds']:.3f}"

    def spread(self) -> float:
        compared = (self.rounds[system] for system in ("dfs", self.best_peer()) if system in self.rounds)
        return max((rounds[-1]["seconds"] / rounds[0]["seconds"] - 1 for rounds in compared), default=0)


def load(measured: list[str]) -> dict[tuple[str, int], Line]:
    """The systems that this run has measured show no older times, which would hide their failures."""
    lines: dict[tuple[str, int], Line] = {}
    for sample in map(json.loads, Path(os.environ["SAMPLES"]).read_text().splitlines()):
        if sample["system"] in measured and sample["run"] != os.environ["RUN"]:
            continue
        rounds = lines.setdefault((sample["row"], sample["delay"]), Line({})).rounds
        same_run = [other for other in rounds.get(sample["system"], []) if other["run"] == sample["run"]]
        rounds[sample["system"]] = sorted([*same_run, sample], key=lambda sample: sample["seconds"])
    return lines


def round_trips(line: Line, undelayed: Line | None) -> str:
    """Returns the slope of dfs's time per operation over the measured round-trip time."""
    if not undelayed or undelayed is line or "dfs" not in line.rounds or "dfs" not in undelayed.rounds:
        return ""
    far, near = line.median("dfs"), undelayed.median("dfs")
    added = (far["seconds"] - near["seconds"]) * 1000 / (far["round_trip_ms"] - near["round_trip_ms"])
    return f"{max(added, 0) / far['operations']:.1f}" if far["operations"] else ""


def print_report(titles: dict[str, str], systems: dict[str, tuple[str, ...]]) -> None:
    measured, delays = os.environ["MEASURED"].split(), [int(delay) for delay in os.environ["DELAYS"].split()]
    known = load(measured)
    lines = {(row, delay): known.get((row, delay), Line({})) for row in titles for delay in delays}
    for (row, _), line in lines.items():
        if local := known.get((row, 0), Line({})).rounds.get("local"):
            line.rounds["local"] = local
    shown = [system for system in NAMES if system in measured or any(system in line.rounds for line in lines.values())]
    for system in shown:
        if system not in measured:
            runs = {line.median(system)["run"] for line in lines.values() if system in line.rounds}
            print(f"- {NAMES[system]} was measured earlier: {', '.join(sorted(runs))}.")
    has_rounds = any(line.spread() for line in lines.values())

    def cells(row: str, line: Line) -> list[str]:
        def missing(system: str) -> str:
            return "" if system not in systems[row] else "**FAILED**" if system in measured else "not measured"

        times = [line.time_text(system) if system in line.rounds else missing(system) for system in shown]
        cpu = " + ".join(f"{seconds:.2f}" for seconds in line.median("dfs")["cpu_s"].values()) if "dfs" in line.rounds else ""
        return [line.ratio_text(), *times, *[f"{line.spread():.0%}"] * has_rounds, round_trips(line, known.get((row, 0))), cpu]

    ordered = sorted(lines.items(), key=lambda item: item[1].ratio())
    print_table(
        ["Delay", "Ratio", *(NAMES[system] for system in shown), *["Spread"] * has_rounds, "Round trips", "CPU seconds"],
        {f"{titles[row]} | {delay} ms": cells(row, line) for (row, delay), line in ordered},
    )
    print()
    for name, rows in MEANS.items():
        for delay in delays:
            if all((row, delay) in lines and lines[row, delay].best_peer() for row in rows):
                mean = statistics.geometric_mean(lines[row, delay].ratio() for row in rows)
                bound = "over " * any(lines[row, delay].is_bound() for row in rows)
                print(f"- {name} with a delay of {delay} ms, geometric mean of {len(rows)} ratios: **{bound}{mean:.2f}**")
    print(LEGEND)
