"""Runs the workloads of bench-many.sh on the system that measure.sh has started, and checks their results.

Usage: many.py PROCESSES FILES BYTES WRITE_S WORKLOAD...
Reads the variables of measure.sh from the environment, and writes its figures as JSON to the file RESULT.
"""

import json
import multiprocessing
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path

from harness import as_team_member, require, run, sync_directory
from leader_costs import OPERATION, Figures, Leader
from sharing import SETTLE_S, Log, check_coherence, line

# Does the timed work of one process, and returns the number of its operations.
Action = Callable[[], int]
# Prepares the action of the process with this number. That is not timed.
Job = Callable[[int], Action]

IDLE_S = 3
READ_S = 1
BLOCK_BYTES = 4096
DATA_SET_BLOCKS = 512
# Ends a hang.
PATIENCE_S = 600


def wait_until(is_reached: Callable[[], bool], limit_s: float) -> bool:
    deadline = time.monotonic() + limit_s
    while not is_reached():
        if time.monotonic() > deadline:
            return False
        time.sleep(1)
    return True


class Bench:
    def __init__(self, processes: int, files: int, size: int, write_s: int) -> None:
        self.processes, self.files, self.size, self.write_s = processes, files, size, write_s
        self.tops = [Path(mount) / Path(os.environ["TEAM"]).name for mount in os.environ["MOUNT_POINTS"].splitlines()]
        self.leader = Leader()
        self.rows: dict[str, Figures] = {}
        self.removed = 0

    def top(self, process: int) -> Path:
        """Returns the team directory on the mount of a process. Neighbours have different mounts."""
        return self.tops[process % len(self.tops)]

    def record(self, name: str, figures: Figures, operations: int) -> None:
        self.rows[name] = figures | {"operations": operations}
        requests = sorted(((count, key) for key, count in figures.items() if key.startswith(OPERATION) and count), reverse=True)
        shown = ", ".join(f"{key.removeprefix(OPERATION)} {count:.0f}" for count, key in requests)
        print(f"{name:14} {operations:7} in {figures['seconds']:6.2f} s, busiest thread {figures['thread_s']:6.3f} s  {shown}", flush=True)

    def check(self, name: str, condition: bool, failure: str) -> None:
        """Exits if dfs fails the check, and marks a peer's row."""
        check_coherence(condition, failure)
        if not condition:
            self.rows[name]["wrong"] = 1

    def measure(self, name: str, processes: int, job: Job) -> list[int]:
        """Starts the job's actions at once, each in a process of a team member. Returns their numbers of operations."""
        forking = multiprocessing.get_context("fork")
        barrier, done = forking.Barrier(processes + 1, timeout=PATIENCE_S), forking.Array("q", processes)

        def work(process: int) -> None:
            try:
                with as_team_member():
                    action = job(process)
                    barrier.wait()
                    barrier.wait()
                    done[process] = action()
                    barrier.wait()
            except BaseException:
                barrier.abort()
                raise

        workers = [forking.Process(target=work, args=(process,), daemon=True) for process in range(processes)]
        for worker in workers:
            worker.start()
        # The three meetings: all are prepared, the counters run, and all have finished.
        barrier.wait()
        with self.leader.measuring() as figures:
            barrier.wait()
            barrier.wait()
        for worker in workers:
            worker.join()
        counts = [done[process] for process in range(processes)]
        self.record(name, figures, sum(counts))
        return counts

    def idle(self) -> None:
        time.sleep(1)
        with self.leader.measuring() as figures:
            time.sleep(IDLE_S)
        self.record("idle", figures, IDLE_S)

    def small_files(self, kind: str) -> None:
        """Writes files in private directories or a shared one, and reads and removes them through the next mount."""
        written = [self.files] * self.processes

        def directory(process: int, through: int) -> Path:
            return self.top(through) / (kind if kind == "shared" else f"{kind}{process}")

        def job(step: Callable[[str, bytes], None], shift: int, process: int) -> Action:
            parent, numbers = directory(process, process + shift), range(process, self.files, self.processes)[:written[process]]
            if step is write_file and kind == "private":
                parent.mkdir()
            files = [(f"{parent}/file{number}", random.Random(f"{kind}{number}").randbytes(self.size)) for number in numbers]

            def action() -> int:
                handled, deadline = 0, time.monotonic() + self.write_s
                for path, content in files:
                    step(path, content)
                    handled += 1
                    if step is write_file and time.monotonic() > deadline:
                        break
                if step is not read_file:
                    # Drains the queue of a client that defers changes.
                    sync_directory(parent)
                return handled

            return action

        if kind == "shared":
            with as_team_member():
                directory(0, 0).mkdir()
        for verb, step, shift in (("write", write_file, 0), ("read", read_file, 1), ("remove", remove_file, 1)):
            written = self.measure(f"{kind}-{verb}", self.processes, partial(job, step, shift))
        for process in range(self.processes):
            left = list(directory(process, process).iterdir())
            self.check(f"{kind}-remove", not left, f"the writer still lists {len(left)} removed files")
        self.removed += sum(written)

    def purge(self) -> None:
        """Waits for the finalization of the removed files' chunks, and frees the files."""
        leader = self.leader
        with leader.measuring() as figures:
            require(wait_until(lambda: leader.gauge("open_chunks") == 0, PATIENCE_S), "some chunks are never finalized")
        self.record("finalize", figures, self.removed)
        self.idle()
        remaining = leader.gauge("inodes") - self.removed
        with leader.measuring() as figures:
            run(Path(os.environ["DFS_BIN"]) / "dfs", "--master", os.environ["DFS_MASTER"], "trash", "purge", "--yes", self.top(0),
                "--credential", Path(os.environ["DFS_CLUSTER"]) / "admin.credential")
            require(wait_until(lambda: leader.gauge("inodes") <= remaining, PATIENCE_S), "some purged files are never freed")
        self.record("purge", figures, self.removed)

    def append(self, name: str, processes: int, first_lines: int = 0) -> None:
        """Appends lines to one log, and checks that each is stored once, whole and in its writer's order.

        Each process writes `first_lines` slowly, before the clock starts.
        """

        def job(process: int) -> Action:
            log = Log(self.top(process) / name, os.O_APPEND, str(process))
            for number in range(first_lines):
                os.write(log.descriptor, line(log.writer, number))
                time.sleep(SETTLE_S / first_lines)
            log.lines = first_lines

            def action() -> int:
                log.rate()
                os.close(log.descriptor)
                return log.lines - first_lines

            return action

        with as_team_member():
            (self.top(0) / name).open("ab").close()
        counts = [first_lines + count for count in self.measure(name, processes, job)]
        print(f"{'':14} the slowest process wrote {min(counts)} lines, and the fastest {max(counts)}")
        if not self.leader.url:
            # MooseFS caches the size.
            time.sleep(SETTLE_S)
        found = defaultdict(list)
        for text in (self.top(processes) / name).read_bytes().splitlines(keepends=True):
            found[text.partition(b" ")[0]].append(text)
        written = {str(at).encode(): [line(str(at), number) for number in range(count)] for at, count in enumerate(counts)}
        stored = sum(map(len, found.values()))
        self.check(name, found == written, f"{name} has {stored} lines, which are not the {sum(counts)} written ones, whole and in order")

    def follow(self) -> None:
        """Appends beside a `tail -f` that has started on another mount before the writer."""
        with tempfile.TemporaryFile() as seen:
            with as_team_member():
                (self.top(0) / "followed").touch()
                tail = subprocess.Popen(["tail", "-c+1", "-f", "-s0.2", self.top(1) / "followed"], stdout=seen)
            try:
                time.sleep(1)
                # A client recognizes a follower by its reads, so `tail` needs some lines first.
                self.append("followed", 1, first_lines=20)
                size = (self.top(0) / "followed").stat().st_size
                wait_until(lambda: os.fstat(seen.fileno()).st_size >= size, 5)
            finally:
                tail.kill()
                tail.wait()
            seen.seek(0)
            shown, log = seen.read(), (self.top(0) / "followed").read_bytes()
            self.check("followed", shown == log, f"tail -f showed {len(shown)} bytes, which are not the log's {len(log)}")

    def load(self, name: str, *, is_disturbed: bool) -> None:
        """Reads random blocks of a data set that stays open, perhaps after another mount has changed one block."""
        wrong_reads = multiprocessing.Array("q", 1)

        def job(_: int) -> Action:
            rng = random.Random(1)
            blocks = [rng.randbytes(BLOCK_BYTES) for _ in range(DATA_SET_BLOCKS)]
            write_file(f"{self.top(1)}/{name}", b"".join(blocks))
            descriptor = os.open(self.top(0) / name, os.O_RDONLY)
            require(os.pread(descriptor, BLOCK_BYTES * DATA_SET_BLOCKS, 0) == b"".join(blocks), f"{name} differs from what was written")

            def read(seconds: float) -> int:
                reads, wrong, deadline = 0, 0, time.monotonic() + seconds
                while time.monotonic() < deadline:
                    block = rng.randrange(DATA_SET_BLOCKS)
                    wrong += os.pread(descriptor, BLOCK_BYTES, block * BLOCK_BYTES) != blocks[block]
                    reads += 1
                wrong_reads[0] += wrong
                return reads

            if is_disturbed:
                blocks[0] = rng.randbytes(BLOCK_BYTES)
                writer = os.open(self.top(1) / name, os.O_WRONLY)
                os.pwrite(writer, blocks[0], 0)
                # The reader goes on meanwhile, so its kernel has every page when the writer closes.
                os.pread(descriptor, BLOCK_BYTES * DATA_SET_BLOCKS, 0)
                os.close(writer)
                os.pread(descriptor, BLOCK_BYTES * DATA_SET_BLOCKS, 0)
                read(SETTLE_S)
            return partial(read, READ_S)

        self.measure(name, 1, job)
        self.check(name, not wrong_reads[0], f"{wrong_reads[0]} reads of {name} returned old or wrong data")

    def pairs(self) -> None:
        self.append("one-appender", 1)
        self.append("two-appenders", 2)
        self.follow()
        self.load("reader", is_disturbed=False)
        self.load("reader-after", is_disturbed=True)


def write_file(path: str, content: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
    require(os.write(descriptor, content) == len(content), f"a write to {path} was short")
    os.close(descriptor)


def read_file(path: str, content: bytes) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    require(os.read(descriptor, len(content) + 1) == content, f"{path} differs from what was written")
    os.close(descriptor)


def remove_file(path: str, _: bytes) -> None:
    os.unlink(path)


def main(bench: Bench, selected: list[str]) -> None:
    os.chdir("/")
    # The servers are still busy with their start.
    time.sleep(SETTLE_S)
    if "log" in selected:
        bench.append("log", bench.processes)
    if "pairs" in selected:
        bench.pairs()
    for kind in ("private", "shared"):
        if kind in selected:
            bench.small_files(kind)
    if "purge" in selected and bench.leader.url:
        bench.purge()
    else:
        bench.idle()
    Path(os.environ["RESULT"]).write_text(json.dumps(bench.rows))


if __name__ == "__main__":
    main(Bench(*map(int, sys.argv[1:5])), sys.argv[5:])
