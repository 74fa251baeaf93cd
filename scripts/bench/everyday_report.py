"""Prints the tables of `bench.sh production` as Markdown, from the results in a directory."""

import json
import statistics
import sys
from dataclasses import dataclass
from pathlib import Path

from compare_report import results

PEER = "moosefs"
PLAIN = "dfs-plain"
NAMES = {"dfs": "dfs", "dfs-writebehind": "dfs, `writebehind`", PLAIN: "dfs, plain directory", PEER: "MooseFS 3"}
# For each column of ratios, the systems whose times it divides.
RATIOS = {"Ratio": (PEER, "dfs"), "Ratio, `writebehind`": (PEER, "dfs-writebehind"), "Time against plain": ("dfs", PLAIN)}


@dataclass(frozen=True)
class Sample:
    system: str
    delay: int
    round_trip_ms: float
    title: str
    operations: int
    unit: str
    seconds: float
    requests: int


@dataclass(frozen=True)
class Row:
    """All samples of one workload."""

    samples: list[Sample]

    def of(self, system: str, delay: int) -> list[Sample]:
        return [sample for sample in self.samples if (sample.system, sample.delay) == (system, delay)]

    def seconds(self, system: str, delay: int) -> float:
        return statistics.median(sample.seconds for sample in self.of(system, delay))

    def spread(self, system: str, delay: int) -> float:
        times = [sample.seconds for sample in self.of(system, delay)]
        return (max(times) - min(times)) / statistics.median(times)

    def requests(self, system: str, delay: int) -> int:
        return statistics.median_low(sample.requests for sample in self.of(system, delay))

    def round_trips(self, system: str, low: int, high: int) -> float:
        """Returns the serial round trips per operation: the slope of the time over the measured round-trip time."""
        low_ms, high_ms = (
            statistics.median(sample.round_trip_ms for sample in self.of(system, delay)) for delay in (low, high)
        )
        added_ms = (self.seconds(system, high) - self.seconds(system, low)) * 1000
        return added_ms / (high_ms - low_ms) / self.samples[0].operations


def load(directory: Path) -> list[Row]:
    rows: dict[str, Row] = {}
    for system, delay, path in results(directory):
        round_trip_ms = float(Path(f"{path}.rtt").read_text())
        for name, figures in json.loads(path.read_text()).items():
            rows.setdefault(name, Row([])).samples.append(Sample(system, delay, round_trip_ms, **figures))
    return list(rows.values())


def print_table(heads: list[str], rows: list[Row], cells: list[list[str]]) -> None:
    print("\n| Workload | " + " | ".join(heads) + " |\n|---|" + "--:|" * len(heads))
    for row, its_cells in zip(rows, cells, strict=True):
        print(f"| {row.samples[0].title} | " + " | ".join(its_cells) + " |")


def print_times(rows: list[Row], systems: list[str], delay: int) -> None:
    ratios = {
        name: [row.seconds(above, delay) / row.seconds(below, delay) for row in rows]
        for name, (above, below) in RATIOS.items()
        if above in systems and below in systems
    }
    repeated = len(rows[0].of(systems[0], delay)) > 1
    trips = [sample.round_trip_ms for sample in rows[0].samples if sample.delay == delay]
    print(f"\n### {f'{delay} ms of network delay' if delay else 'No delay'}\n")
    print(f"Seconds. Measured round-trip time: {min(trips):.2f} to {max(trips):.2f} ms.")
    heads = [NAMES[system] for system in systems] + list(ratios)
    cells = [
        [f"{row.seconds(system, delay):.{2 if row.seconds(system, delay) >= 1 else 3}f}" for system in systems]
        + [f"{column[index]:.2f}" for column in ratios.values()]
        + [f"{max(row.spread(system, delay) for system in systems):.0%}"] * repeated
        for index, row in enumerate(rows)
    ]
    print_table(heads + ["Spread"] * repeated, rows, cells)
    if ratios:
        means = [f"{statistics.geometric_mean(column):.2f}" for column in ratios.values()]
        print("| Geometric mean | " + " | ".join([""] * len(systems) + means + [""] * repeated) + " |")


def print_round_trips(rows: list[Row], systems: list[str], delays: list[int]) -> None:
    print("\n### Serial round trips per operation\n")
    if len(delays) < 2:
        print('Not measured: this needs two delays, such as `DELAYS="1 0"`.')
        return
    high, low = delays[:2]
    print(f"From the times at {low} and {high} ms.")
    cells = [
        [row.samples[0].unit] + [f"{row.round_trips(system, low, high):.1f}" for system in systems] for row in rows
    ]
    print_table(["Operation"] + [NAMES[system] for system in systems], rows, cells)


def print_requests(rows: list[Row], systems: list[str], delay: int) -> None:
    print(f"\n### Requests to the master\n\nFor the whole workload, at {delay} ms.")
    cells = [
        [f"{row.samples[0].operations:,}"] + [f"{row.requests(system, delay):,}" for system in systems] for row in rows
    ]
    print_table(["Operations"] + [NAMES[system] for system in systems], rows, cells)


def main(directory: Path) -> None:
    rows = load(directory)
    systems = [system for system in NAMES if any(sample.system == system for sample in rows[0].samples)]
    delays = sorted({sample.delay for sample in rows[0].samples}, reverse=True)
    for delay in delays:
        print_times(rows, systems, delay)
    print_round_trips(rows, systems, delays)
    print_requests(rows, systems, delays[0])


if __name__ == "__main__":
    main(Path(sys.argv[1]))
