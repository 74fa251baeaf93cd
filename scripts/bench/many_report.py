"""Prints the tables of bench-many.sh as Markdown, from the results in a directory."""

import json
import statistics
import sys
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from harness import print_table, results
from leader_costs import Figures

PEER = "moosefs"
NAMES = {"dfs-base": "dfs, base", "dfs": "dfs", PEER: "MooseFS 3", "cephfs": "CephFS"}
FILES = {
    "private-write": "Write, a directory for each process",
    "private-read": "Read those",
    "private-remove": "Remove those",
    "shared-write": "Write, one shared directory",
    "shared-read": "Read the shared files",
    "shared-remove": "Remove the shared files",
}
MANY = FILES | {"log": "Append lines to one log"}
PAIRS = {
    "one-appender": "One appender",
    "two-appenders": "Two appenders on two mounts",
    "followed": "One appender, after `tail -f` has started",
    "reader": "A reader of an open file",
    "reader-after": "The same after another mount's write",
}
BACKGROUND = {"finalize": "Finalize the remaining chunks", "purge": "Purge the trash"}
LIFE = {"life": "A file's whole life"}
# The heading, the factor and the decimal places.
COSTS = {
    "requests": ("Requests", 1, 2),
    "records": ("Log records", 1, 2),
    "system_calls": ("System calls", 1, 1),
    "core_s": ("Core, µs", 1e6, 0),
    "thread_s": ("Busiest thread, µs", 1e6, 0),
    "cpu_s": ("All threads, µs", 1e6, 0),
}

# The figures of one system, by workload.
Rows = dict[str, Figures]


def add_life(rows: Rows) -> Rows:
    """Takes the idle costs out of the rows that mostly wait, and sums a file's steps."""
    idle = rows["idle"]
    for name in BACKGROUND.keys() & rows.keys():
        periods = rows[name]["seconds"] / idle["seconds"]
        rows[name] |= {cost: max(rows[name][cost] - idle[cost] * periods, 0) for cost in COSTS.keys() & idle.keys()}
    if steps := [rows[name] for name in FILES | BACKGROUND if name in rows]:
        rows["life"] = {cost: sum(step[cost] for step in steps) for cost in COSTS.keys() & idle.keys()}
        rows["life"]["operations"] = sum(row["operations"] for name, row in rows.items() if name.endswith("-write"))
    return rows


def medians(rounds: list[Rows]) -> Rows:
    """Returns each workload's rate and its costs for one operation."""
    samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for rows in rounds:
        for name, row in rows.items():
            for cost in COSTS.keys() & row.keys():
                samples[name][cost].append(row[cost] * COSTS[cost][1] / row["operations"])
            samples[name]["operations"].append(row["operations"])
            if "wrong" in row:
                samples[name]["wrong"].append(1)
            if "seconds" in row:
                samples[name]["rate"].append(row["operations"] / row["seconds"])
    return {name: {key: statistics.median(values) for key, values in row.items()} for name, row in samples.items()}


def compare(systems: dict[str, Rows], titles: dict[str, str], key: str, heading: str) -> None:
    """Prints one figure of all systems, and dfs's divided by MooseFS's."""

    def figure(system: str, name: str) -> float | None:
        return systems[system].get(name, {}).get(key)

    def ratio(system: str, name: str) -> float | None:
        ours, theirs = figure(system, name), figure(PEER, name)
        return ours / theirs if ours and theirs else None

    def cell(system: str, name: str) -> str:
        value = figure(system, name)
        return "" if value is None else f"{value:,.0f}" + (" (wrong data)" if "wrong" in systems[system][name] else "")

    def mean(system: str, names: Iterable[str]) -> str:
        ratios = [value for name in names if (value := ratio(system, name))]
        return f"{statistics.geometric_mean(ratios):.2f}" if ratios else ""

    def row(name: str) -> list[str]:
        return [cell(system, name) for system in systems] + [mean(system, [name]) for system in compared]

    compared = [system for system in systems if system.startswith("dfs") and PEER in systems]
    rows = {title: row(name) for name, title in titles.items() if any(row(name))}
    if not rows:
        return
    if compared and titles is MANY:
        rows["Geometric mean"] = [""] * len(systems) + [mean(system, MANY) for system in compared]
    print(f"\n{heading}:")
    print_table([NAMES[system] for system in systems] + [f"{NAMES[system]} ÷ MooseFS" for system in compared], rows)


def print_costs(system: str, rows: Rows) -> None:
    costs = [cost for cost in COSTS if cost in rows["idle"]]
    titles = FILES | BACKGROUND | LIFE | MANY | PAIRS | {"idle": "An idle second"}
    print(f"\nCosts of the metadata server for each operation, {NAMES[system]}:")
    cells = {
        title: [f"{rows[name]['operations']:,.0f}"] + [f"{rows[name][cost]:,.{COSTS[cost][2]}f}" for cost in costs]
        for name, title in titles.items() if name in rows
    }
    print_table(["Operations"] + [COSTS[cost][0] for cost in costs], cells)


def main(directory: Path) -> None:
    rounds: dict[int, dict[str, list[Rows]]] = defaultdict(lambda: defaultdict(list))
    for system, delay, path in results(directory):
        rounds[delay][system].append(add_life(json.loads(path.read_text())))
    for delay, by_system in sorted(rounds.items()):
        systems = {system: medians(by_system[system]) for system in NAMES if system in by_system}
        print(f"\n### {f'{delay} ms of network delay' if delay else 'No delay'}")
        trips = (f"{NAMES[system]} {path.read_text().strip()}" for system in systems for path in directory.glob(f"{system}.{delay}.*.rtt"))
        print(f"\nMeasured round-trip times in ms: {'; '.join(trips)}.")
        compare(systems, MANY, "rate", "Operations a second")
        compare(systems, MANY, "thread_s", "µs of the metadata server's busiest thread for each operation")
        compare(systems, PAIRS, "rate", "Lines or reads a second")
        for system, rows in systems.items():
            print_costs(system, rows)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
