"""Counts the work of the metadata server that measure.sh has started: dfs's leader, mfsmaster or ceph-mds."""

import os
import re
import subprocess
import sys
import time
import urllib.request
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from harness import run
from process_costs import TOTAL, parts_of

# Sums over a period, by name. Requests of one operation are under OPERATION and its name.
Figures = dict[str, float]
OPERATION = "op "
# Periodic requests of chunk servers and masters. Every other operation counts, so that a new one cannot be missed.
BACKGROUND = {"heartbeat", "inventory", "list_log", "read_log", "replicate", "find_leader", "list_masters", "watch_trust"}
COUNTERS = {"records": "dfs_master_log_appended_records_total", "core_s": "dfs_master_core_busy_seconds_total"}


def metrics(url: str) -> Figures:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=30) as reply:
        return {name: float(value) for name, value in re.findall(r"^(dfs_\S+) (\S+)$", reply.read().decode(), re.MULTILINE)}


def requests(page: Figures) -> Figures:
    """Returns the clients' requests on a master's page, by operation."""
    matches = ((re.fullmatch(r'dfs_master_request_seconds_count\{op="(\w+)"\}', metric), count) for metric, count in page.items())
    return {match[1]: count for match, count in matches if match and match[1] not in BACKGROUND}


class Leader:
    def __init__(self) -> None:
        urls = os.environ["METRICS_URLS"].split()
        self.url = next((url for url in urls if metrics(url)["dfs_master_leader_state"]), None)
        if self.url:
            pids = re.findall(r"pid=(\d+)", run("ss", "-Hltnp", f"sport = :{urlsplit(self.url).port}"))
        else:
            # mfsmaster has a child of the same name, which writes its log.
            pids = run("pgrep", "--oldest", "--ns", str(os.getpid()), "--nslist", "net", "--exact", "mfsmaster|ceph-mds").split()
        if len(pids) != 1:
            sys.exit(f"expected one metadata server, but found the processes {pids}")
        self.pid = pids[0]

    def gauge(self, name: str) -> float:
        assert self.url
        return metrics(self.url)[f"dfs_master_{name}"]

    def counters(self) -> Figures:
        if not self.url:
            return {}
        page = metrics(self.url)
        if not page["dfs_master_leader_state"]:
            sys.exit("the leader has changed, so its figures are incomplete: is the machine idle?")
        # Release 0.5.0 does not report the core's time.
        found = {name: page[metric] for name, metric in COUNTERS.items() if metric in page}
        counts = requests(page)
        return found | {OPERATION + name: count for name, count in counts.items()} | {"requests": sum(counts.values())}

    @contextmanager
    def system_calls(self, figures: Figures) -> Iterator[None]:
        # perf counts until `cat` ends.
        command = ["perf", "stat", "-x,", "--event", "raw_syscalls:sys_enter", "--pid", self.pid, "--", "sh", "-c", "echo; exec cat"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as perf:
            assert perf.stdout
            perf.stdout.readline()
            yield
            report = perf.communicate()[1]
        if not (match := re.search(r"^(\d+|<not counted>),", report, re.MULTILINE)):
            sys.exit(f"perf did not count the system calls of process {self.pid}: {report}")
        # A process that never ran is "not counted".
        figures["system_calls"] = int(match[1]) if match[1].isdigit() else 0

    @contextmanager
    def measuring(self) -> Iterator[Figures]:
        """Yields figures that are filled in when the block ends."""
        figures: Figures = {}
        process, counters = Path("/proc") / self.pid, defaultdict(float, self.counters())
        with self.system_calls(figures):
            began, before = time.monotonic(), defaultdict(float, parts_of(process))
            yield figures
            cpu = {part: seconds - before[part] for part, seconds in parts_of(process).items()}
            figures["seconds"] = time.monotonic() - began
        threads = [seconds for part, seconds in cpu.items() if part != TOTAL]
        # The total includes the threads that have ended, but counts in ticks.
        figures |= {"thread_s": max(threads), "cpu_s": max(cpu[TOTAL], sum(threads))}
        figures |= {name: count - counters[name] for name, count in self.counters().items()}
