"""Prints the tables of bench-stream.sh as Markdown, from the results in a directory."""

import json
import statistics
import sys
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from compare_report import results
from process_costs import GIB, ROLES, Costs

PEERS = {"moosefs": "MooseFS 3", "seaweedfs": "SeaweedFS"}
NAMES = {"dfs": "dfs"} | PEERS
KINDS = ("thread", "task", "lock")


@dataclass(frozen=True)
class Sample:
    seconds: float
    moved: int
    costs: Costs


# The round with the median time, by workload and system.
Table = dict[str, dict[str, Sample]]


def load(directory: Path) -> dict[int, Table]:
    rounds: dict[tuple[int, str, str], list[Sample]] = defaultdict(list)
    for system, delay, path in results(directory):
        for row in json.loads(path.read_text()).values():
            rounds[delay, row["title"], system].append(Sample(row["seconds"], row["bytes"], Costs(row["costs"])))
    tables: dict[int, Table] = defaultdict(lambda: defaultdict(dict))
    for (delay, title, system), samples in rounds.items():
        tables[delay][title][system] = sorted(samples, key=lambda sample: sample.seconds)[len(samples) // 2]
    return tables


def print_table(heads: list[str], rows: dict[str, list[str]]) -> None:
    print("\n| Workload | " + " | ".join(heads) + " |\n|---|" + "--:|" * len(heads))
    for title, cells in rows.items():
        print(f"| {title} | " + " | ".join(cells) + " |")


def print_times(table: Table, systems: list[str]) -> None:
    rows = {title: [f"{row[system].seconds:.2f}" for system in systems] for title, row in table.items()}
    heads, peers = [NAMES[system] for system in systems], [system for system in systems if system in PEERS]
    if peers and "dfs" in systems:
        ratios = {title: min(row[peer].seconds for peer in peers) / row["dfs"].seconds for title, row in table.items()}
        rows = {title: [*cells, f"{ratios[title]:.2f}"] for title, cells in rows.items()}
        rows["Geometric mean"] = [""] * len(systems) + [f"{statistics.geometric_mean(ratios.values()):.2f}"]
        heads.append("Ratio")
    print("\nSeconds:")
    print_table(heads, rows)


def print_cpu(table: Table, systems: list[str]) -> None:
    def cell(sample: Sample) -> str:
        return " + ".join(f"{sample.costs.per_gib(role, sample.moved):.2f}" for role in ROLES)

    print("\nCPU seconds per GiB, for the client + all chunk servers + all masters:")
    rows = {title: [cell(row[system]) for system in systems] for title, row in table.items()}
    print_table([NAMES[system] for system in systems], rows)


def print_serial_parts(table: Table) -> None:
    """Predicts each ceiling as the rate at which a task or a lock would fill a core. Threads share their work, and set none."""
    rows = {}
    for title, row in table.items():
        for role in ("Client", "Chunk servers"):
            sample = row["dfs"]
            shares = {kind: sample.costs.busiest(role, kind) for kind in KINDS}
            # Two servers handle each written byte.
            copies = 2 if role != "Client" and title.startswith("Write") else 1
            gb_per_s = GIB / 1e9 * copies / max(sample.costs.per_gib(role, sample.moved), 1e-9)
            cells = [f"{share:.1%}" for share, _ in shares.values()] + [shares["lock"][1].removeprefix("lock ")]
            cells += [f"{gb_per_s / max(shares[kind][0], 1e-9):.1f}" for kind in ("task", "lock")]
            rows[f"{title}, {role.lower().removesuffix('s')}"] = cells
    print("\nShares of the CPU time of a dfs process, and the ceilings in GB/s that they predict:")
    print_table([f"Busiest {kind}" for kind in KINDS] + ["That lock", "Ceiling by the task", "By the lock"], rows)


def main(directory: Path) -> None:
    for delay, table in sorted(load(directory).items()):
        first = next(iter(table.values()))
        systems = [system for system in NAMES if system in first]
        print(f"\n### {f'{delay} ms of network delay' if delay else 'No delay'}")
        print_times(table, systems)
        print_cpu(table, systems)
        if "dfs" in systems and first["dfs"].costs.busiest("Client", "lock")[1]:
            print_serial_parts(table)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
