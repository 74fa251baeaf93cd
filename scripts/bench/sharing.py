"""Measures files that two mounts use at once, and one large directory, on the system that measure.sh has started.

Usage: MOUNTS=2 SYSTEMS="dfs moosefs" scripts/bench.sh run python3 -B scripts/bench/sharing.py ENTRIES
Reads the variables of measure.sh from the environment, prints one line for each figure, and exits if a result is wrong.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import as_team_member, remount, require, run, sync_directory

WRITE_S = 3
# Long enough for a writer to regain what a reader took from it.
SETTLE_S = 2
LINE_BYTES = 100
SMALL_DIRECTORY = 1000


def line(writer: str, number: int) -> bytes:
    return f"{writer} {number}".ljust(LINE_BYTES - 1, ".").encode() + b"\n"


class Log:
    """A file that stays open and gets one `write` for each line."""

    def __init__(self, path: Path, flags: int = 0, writer: str = "a") -> None:
        self.descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | flags, 0o666)
        self.writer, self.lines = writer, 0

    def rate(self) -> float:
        """Writes for a while, and returns the lines per second."""
        before, began = self.lines, time.perf_counter()
        while time.perf_counter() - began < WRITE_S:
            os.write(self.descriptor, line(self.writer, self.lines))
            self.lines += 1
        return (self.lines - before) / (time.perf_counter() - began)

    def close(self) -> bytes:
        """Returns all that was written."""
        os.close(self.descriptor)
        return b"".join(line(self.writer, number) for number in range(self.lines))


def report(name: str, rate: float, alone: float) -> None:
    print(f"{name:44} {rate:8.0f} lines/s {rate / alone:6.3f} of alone", flush=True)


def check_coherence(condition: bool, failure: str) -> None:
    """Exits if dfs fails the check. A peer's failure is a result, because it may not promise coherence."""
    if os.environ["METRICS_URLS"]:
        require(condition, failure)
    elif not condition:
        print(f"incoherent: {failure}")


def beside_readers(here: Path, there: Path, name: str, flags: int) -> None:
    log = Log(here / name, flags)
    alone = log.rate()
    report(f"{name}: alone", alone, alone)
    last = run("tail", "-n1", there / name).encode()
    check_coherence(last == line("a", log.lines - 1), f"tail -n1 missed the last line of {name}")
    time.sleep(SETTLE_S)
    report(f"{name}: after one finished reader", log.rate(), alone)
    with tempfile.TemporaryFile() as seen:
        with subprocess.Popen(["tail", "-c+1", "-f", "-s0.2", there / name], stdout=seen) as tail:
            time.sleep(SETTLE_S)
            report(f"{name}: beside tail -f", log.rate(), alone)
            written = log.close()
            time.sleep(SETTLE_S)
            tail.kill()
        seen.seek(0)
        check_coherence(seen.read() == written, f"tail -f did not show exactly the bytes of {name}")
    require((here / name).read_bytes() == written, f"{name} differs from what was written")


def two_appenders(here: Path, there: Path) -> None:
    logs = [Log(here / "both", os.O_APPEND)]
    alone = logs[0].rate()
    logs.append(Log(there / "both", os.O_APPEND, "b"))
    with ThreadPoolExecutor() as pool:
        report("two appenders together", sum(pool.map(Log.rate, logs)), alone)
    written = b"".join(log.close() for log in logs)
    found = (here / "both").read_bytes()
    check_coherence(sorted(found.splitlines()) == sorted(written.splitlines()), "the appenders' lines are not each stored once")


def timed(name: str, top: Path, action: Callable[[], object]) -> None:
    """Prints the seconds that the action takes on a new client."""
    remount()
    with as_team_member():
        began = time.perf_counter()
        action()
        sync_directory(top)
        print(f"{name:44} {time.perf_counter() - began:8.2f} s", flush=True)


def directories(top: Path, entries: int, count: int) -> None:
    tree = top / f"in{count}"

    def create() -> None:
        for directory in range(count):
            (tree / str(directory)).mkdir(parents=True)
            for number in range(entries // count):
                os.close(os.open(f"{tree}/{directory}/{number}", os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o666))

    def list_all() -> None:
        listed = run("find", tree, "-type", "f", "-size", "0", "-printf", ".")
        require(len(listed) == entries // count * count, f"{tree} has {len(listed)} empty files")

    for verb, action in (("create", create), ("list and stat", list_all), ("remove", lambda: run("rm", "-r", tree))):
        timed(f"{verb} {entries:,} files, directories: {count}", top, action)
    require(not tree.exists(), f"{tree} still exists")


def main(entries: int) -> None:
    os.chdir("/")
    here = Path(os.environ["TEAM"])
    there = Path(os.environ["MOUNT_POINTS"].splitlines()[1]) / here.name
    with as_team_member():
        beside_readers(here, there, "write", 0)
        beside_readers(here, there, "append", os.O_APPEND)
        two_appenders(here, there)
    for count in (max(entries // SMALL_DIRECTORY, 2), 1):
        directories(here, entries, count)


if __name__ == "__main__":
    main(int(sys.argv[1]))
