"""Prints the table for the runs of workloads.sh and optionally writes hot.csv and hot.svg."""

import argparse
import json
from dataclasses import dataclass
from pathlib import Path

NAMES = {"dfs": "dfs", "dfs-off": "dfs, policy off", "moosefs": "MooseFS"}
COLOURS = {"dfs": "#0072b2", "dfs-off": "#888888", "moosefs": "#d55e00"}
MEASURED_S = 10
STEP_S = 2

# Completion time in seconds since the first read, and bytes.
Request = tuple[float, int]


@dataclass
class Run:
    workload: str
    system: str
    share: float
    # For herd, the share of the data read so far. Otherwise the share of the links' capacity in each step.
    series: list[tuple[float, float]]
    writer_kept: float | None


def requests(log: Path, began_ms: int) -> list[Request]:
    """Parses a fio log with one line per request."""
    rows = (line.split(",") for line in log.read_text().splitlines())
    return [((int(row[0]) - began_ms) / 1000, int(row[3])) for row in rows]


def mean_rate(done: list[Request], start: float, end: float) -> float:
    return sum(size for at, size in done if start <= at < end) / (end - start)


def load(directory: Path) -> Run:
    facts = json.loads((directory / "run.json").read_text())
    began_ms, capacity = facts["began_ms"], facts["capacity"]
    reads = [part for log in directory.glob("c*.log") for part in requests(log, began_ms)]
    series: list[tuple[float, float]]
    if facts["workload"] == "herd":
        end = (facts["ended_ms"] - began_ms) / 1000
        share = facts["herd_bytes"] / end / capacity
        series = [(at, mean_rate(reads, 0, at) * at / facts["herd_bytes"]) for at in range(STEP_S, int(end), STEP_S)]
        series.append((end, 1.0))
    else:
        end = facts["seconds"]
        share = mean_rate(reads, end - MEASURED_S, end) / capacity
        series = [(at, mean_rate(reads, at - STEP_S, at) / capacity) for at in range(STEP_S, end + 1, STEP_S)]
    writes = [part for log in directory.glob("writer*.log") for part in requests(log, began_ms)]
    kept = mean_rate(writes, 0, end) / mean_rate(writes, -8, 0) if writes else None
    return Run(facts["workload"], facts["system"], share, series, kept)


def print_table(rows: dict[str, list[Run]]) -> None:
    systems = [NAMES[run.system] for run in next(iter(rows.values()))]
    print("| Workload | " + " | ".join(systems) + " |\n|---|" + "--:|" * len(systems))
    for workload, runs in rows.items():
        cells = [
            f"{run.share:.2f}" + ("" if run.writer_kept is None else f" (writer {run.writer_kept:.0%})") for run in runs
        ]
        print(f"| {workload} | " + " | ".join(cells) + " |")


def write_files(rows: dict[str, list[Run]], out: Path) -> None:
    from matplotlib import pyplot  # type: ignore[import-not-found, import-untyped, unused-ignore]

    pyplot.rcParams["svg.fonttype"] = "none"
    figure, panels = pyplot.subplots(1, len(rows), figsize=(2.6 * len(rows), 3), squeeze=False, layout="constrained")
    lines = ["workload,system,second,share"]
    for panel, (workload, runs) in zip(panels[0], rows.items(), strict=True):
        for run in runs:
            panel.plot(*zip(*run.series, strict=True), label=NAMES[run.system], color=COLOURS[run.system])
            lines += [f"{workload},{run.system},{at:g},{share:.3f}" for at, share in run.series]
        label = "share of the file read" if workload == "herd" else "share of link capacity"
        panel.set(title=workload, xlabel="seconds", ylabel=label, xlim=(0, None), ylim=(0, 1.05))
    panels[0][-1].legend(loc="lower right")
    out.mkdir(parents=True, exist_ok=True)
    figure.savefig(out / "hot.svg", metadata={"Date": None, "Creator": None})
    (out / "hot.csv").write_text("\n".join(lines) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path)
    parser.add_argument("runs", type=Path, nargs="+")
    args = parser.parse_args()
    rows: dict[str, list[Run]] = {}
    for run in map(load, args.runs):
        rows.setdefault(run.workload, []).append(run)
    print_table(rows)
    if args.out:
        write_files(rows, args.out)


if __name__ == "__main__":
    main()
