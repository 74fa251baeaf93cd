"""Times the everyday workloads on the system that measure.sh has started, and checks their results.

Usage: everyday.py INPUTS WORKLOAD...
Reads the variables of measure.sh from the environment, and writes its figures as JSON to the file RESULT.
"""

import json
import os
import pwd
import re
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from everyday_workloads import Suite, Workload

# Periodic requests of chunk servers and masters. Every other operation counts, so that a new one cannot be missed.
BACKGROUND = {"heartbeat", "inventory", "list_log", "read_log", "replicate", "find_leader", "list_masters", "watch_trust"}


def master_requests(mount: Path) -> Counter[str]:
    """Returns the client's requests so far: by operation from all dfs masters, or MooseFS's count of packets."""
    counts: Counter[str] = Counter()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    urls = os.environ["METRICS_URLS"].split()
    for url in urls:
        with opener.open(url, timeout=10) as reply:
            page = reply.read().decode()
        for operation, count in re.findall(r'^dfs_master_request_seconds_count\{op="(\w+)"\} (\d+)', page, re.MULTILINE):
            if operation not in BACKGROUND:
                counts[operation] += int(count)
    if not urls:
        for count in re.findall(r"^master\.packets_sent: (\d+)", (mount / ".stats").read_text(), re.MULTILINE):
            counts["packets"] += int(count)
    if not counts:
        sys.exit(f"found no request counters at {urls or mount / '.stats'}")
    return counts


def remount() -> None:
    # A file, because a pipe would stay open in a client that inherits it.
    with tempfile.TemporaryFile("w+") as output:
        if subprocess.run(["bash", "-c", os.environ["REMOUNT"]], stdout=output, stderr=output, check=False).returncode:
            output.seek(0)
            sys.exit(f"the remount failed:\n{output.read()}")


@contextmanager
def as_team_member() -> Iterator[None]:
    """Acts as the user nobody, who has the team's group as a supplementary group."""
    user = pwd.getpwnam("nobody")
    os.setgroups([int(os.environ["TEAM_GID"])])
    os.setresgid(user.pw_gid, user.pw_gid, 0)
    os.setresuid(user.pw_uid, user.pw_uid, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)
        os.setresgid(0, 0, 0)


def sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def measure(workload: Workload, top: Path) -> tuple[float, Counter[str]]:
    """Returns the workload's seconds and its requests to the master. Exits if its result is wrong."""
    if workload.pause_s:
        time.sleep(workload.pause_s)
    else:
        remount()
    before = master_requests(top.parent)
    with as_team_member():
        began = time.perf_counter()
        workload.action()
        # Drains the queue of a client that defers changes.
        sync_directory(top)
        seconds = time.perf_counter() - began
    requests = master_requests(top.parent) - before
    if workload.writes:
        # The writer's caches could hide what the cluster has lost.
        remount()
    with as_team_member():
        workload.check()
    return seconds, requests


def main(inputs: Path, selected: list[str]) -> None:
    os.umask(0o022)
    # The user may be unable to reach the checkout.
    os.chdir(inputs)
    top = Path(os.environ["TEAM"])
    workloads = Suite(inputs, top).workloads()
    needed = {need for name in selected for need in (name, *workloads[name].needs)}
    figures = {}
    for name, workload in workloads.items():
        if name not in needed:
            continue
        seconds, requests = measure(workload, top)
        by_operation = ", ".join(f"{operation} {count}" for operation, count in requests.most_common())
        print(f"{name:9} {seconds:7.3f} s {requests.total():6} requests  {by_operation}", flush=True)
        if name in selected:
            figures[name] = {
                "title": workload.title,
                "operations": workload.operations,
                "unit": workload.unit,
                "seconds": seconds,
                "requests": requests.total(),
            }
    Path(os.environ["RESULT"]).write_text(json.dumps(figures))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
