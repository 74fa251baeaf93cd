"""Selects, times and checks the rows of bench.sh, whose variables it reads from the environment.

Usage: rows.py systems | generate | measure | report
`systems` prints those that have a selected row. `measure` runs under measure.sh, and appends each checked time to the file SAMPLES.
"""

import json
import mmap
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import report
import rows_everyday
import rows_http
import rows_large
import rows_library
import rows_mirror
from harness import MIB, Row, Seconds, as_team_member, remount, system
from inputs import Inputs
from leader_costs import metrics, requests
from process_costs import Costs

# A row that may not be stopped fails after this many times the limit.
HANG = 40
# A peer is not stopped before it has taken this many times as long as dfs, so that the ratio says enough.
LEAD = 3


@dataclass(frozen=True)
class Group:
    title: str
    rows: Callable[[Inputs], dict[str, Row]]
    others: tuple[str, ...]
    user: Callable[[], AbstractContextManager[None]] = as_team_member


MOUNTED = ("moosefs", "cephfs", "glusterfs", "seaweedfs", "local")
GROUPS = {
    "mount.everyday": Group("Everyday", rows_everyday.rows, MOUNTED),
    "mount.large": Group("Large file", rows_large.rows, MOUNTED),
    "library": Group("Library", rows_library.rows, ("cephfs",)),
    # The account decides the user.
    "s3": Group("S3", partial(rows_http.rows, interface="s3"), ("seaweedfs",), nullcontext),
    "webhdfs": Group("WebHDFS", partial(rows_http.rows, interface="webhdfs"), ("seaweedfs",), nullcontext),
    "browser": Group("Browser", partial(rows_http.rows, interface="browser"), ("seaweedfs",), nullcontext),
    # A mirror needs root.
    "mirror": Group("Mirror", rows_mirror.rows, ("moosefs", "cephfs"), nullcontext),
}


class TimeLimitError(Exception):
    pass


def time_is_up(*_: object) -> None:
    raise TimeLimitError


def select(inputs: Inputs) -> dict[str, str]:
    """Returns the titles of the rows that ROWS names, by their full names."""
    titles = {f"{prefix}.{name}": f"{group.title}: {row.title}" for prefix, group in GROUPS.items() for name, row in group.rows(inputs).items()}
    words = os.environ.get("ROWS", "").split() or list(GROUPS)
    for word in words:
        if not any(f"{name}.".startswith(f"{word}.") for name in titles):
            sys.exit(f'unknown row "{word}". Use one of these, or its beginning up to a dot: {" ".join(titles)}')
    return {name: title for name, title in titles.items() if any(f"{name}.".startswith(f"{word}.") for word in words)}


def master_requests() -> Counter[str]:
    pages = (requests(metrics(url)) for url in os.environ["METRICS_URLS"].split())
    return sum((Counter({name: int(count) for name, count in page.items()}) for page in pages), Counter())


def time_limit(name: str) -> float:
    line = report.load([]).get((name, int(os.environ["DELAY_MS"])))
    ours = line.median("dfs")["seconds"] if line and "dfs" in line.rounds else 0
    return max(float(os.environ["LIMIT_S"]), round(LEAD * ours, 1))


def time_row(group: Group, row: Row, limit: float, may_stop: bool) -> tuple[object, dict[str, object]]:
    """Returns the action's result and its figures."""
    # A peer's unsynced data must not be written back during the next row.
    os.sync()
    if row.mib:
        # A virtual machine's host takes free memory back, and its first use then costs more than the work that is measured.
        mmap.mmap(-1, row.mib * MIB, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE).close()
    asked, costs, own, is_over = master_requests(), Costs.so_far(), sum(os.times()[:4]), False
    with group.user():
        began = time.perf_counter()
        try:
            signal.setitimer(signal.ITIMER_REAL, limit)
            result = row.action()
            signal.setitimer(signal.ITIMER_REAL, 0)
            seconds = result if isinstance(result, Seconds) else time.perf_counter() - began
        except TimeLimitError:
            if not may_stop:
                sys.exit(f"it did not end within {limit:g} s; raise LIMIT_S if the machine is that slow")
            result, seconds, is_over = None, limit, True
    application = round(sum(os.times()[:4]) - own, 2)
    costs = Costs.so_far().since(costs)
    figures = {"seconds": round(seconds, 4), "is_over": is_over, "cpu_s": {"application": application} | costs.seconds()}
    figures["requests"] = dict((master_requests() - asked).most_common())
    if "THREADS" in os.environ and system() == "dfs":
        figures["busiest"] = {role: [costs.busiest(role, kind) for kind in ("thread", "task", "lock")] for role in ("client", "servers")}
    return result, figures


def measure_group(prefix: str, inputs: Inputs, selected: dict[str, str]) -> None:
    group, rows = GROUPS[prefix], GROUPS[prefix].rows(inputs)
    wanted = [name for name in rows if f"{prefix}.{name}" in selected]
    needed = {need for name in wanted for need in rows[name].needs}
    # Checks wait for the next new mount, so that several rows share one.
    unchecked: list[tuple[str, object, dict[str, object]]] = []

    def check() -> None:
        if any(rows[name].stores for name, _, _ in unchecked):
            remount()
        for name, result, figures in unchecked:
            if not figures["is_over"]:
                with group.user():
                    rows[name].check(result)
            if name in wanted:
                setting = {"run": os.environ["RUN"], "system": system(), "delay": int(os.environ["DELAY_MS"]), "row": f"{prefix}.{name}"}
                known = {"operations": rows[name].operations, "round_trip_ms": float(Path(os.environ["RESULT"] + ".rtt").read_text())}
                with open(os.environ["SAMPLES"], "a") as samples:
                    print(json.dumps(setting | known | figures), file=samples)
        unchecked.clear()

    for name, row in rows.items():
        if name not in wanted and name not in needed:
            continue
        if row.is_cold:
            check()
        row.prepare()
        if row.is_cold:
            remount()
        # A library's client that is killed would keep its leases, and delay the next rows.
        may_stop = system() not in ("dfs", "local") and name not in needed and prefix != "library"
        result, figures = time_row(group, row, time_limit(f"{prefix}.{name}") * (1 if may_stop else HANG), may_stop)
        details = "; ".join(f"{key} {json.dumps(value)}" for key, value in figures.items() if value and isinstance(value, dict))
        over = "over" if figures["is_over"] else ""
        print(f"{prefix + '.' + name:24} {over:4} {figures['seconds']:7.3f} s  " + details.replace('"', ""), flush=True)
        unchecked.append((name, result, figures))
    check()


def measure(inputs: Inputs, selected: dict[str, str]) -> None:
    """A failure ends only its group, so that one run still measures all else."""
    signal.signal(signal.SIGALRM, time_is_up)
    # The user may be unable to reach the checkout.
    os.chdir("/")
    failed = []
    for prefix, group in GROUPS.items():
        try:
            if system() in ("dfs", *group.others):
                measure_group(prefix, inputs, selected)
        except (SystemExit, OSError) as failure:
            signal.setitimer(signal.ITIMER_REAL, 0)
            print(f"FAILED: {prefix} on {system()}: {failure}", file=sys.stderr, flush=True)
            failed.append(prefix)
    sys.exit(bool(failed))


def main(command: str) -> None:
    os.umask(0o022)
    inputs = Inputs(Path(os.environ.get("INPUTS", "/nonexistent")), int(os.environ["SEED"]), int(os.environ["SCALE"]))
    selected = select(inputs)
    systems = {name: ("dfs", *GROUPS[name.rpartition(".")[0]].others) for name in selected}
    match command:
        case "systems":
            print(*{system for others in systems.values() for system in others})
        case "generate":
            inputs.generate()
        case "measure":
            measure(inputs, selected)
        case _:
            report.print_report(selected, systems)


if __name__ == "__main__":
    main(sys.argv[1])
