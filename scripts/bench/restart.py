#!/usr/bin/python3
"""Measures the pause of a client's restart and crash, and the cost of supervision. The method is in docs/bench/restart.md.

Usage: SYSTEMS="dfs moosefs" scripts/bench.sh run scripts/bench/restart.py [--files COUNT] [--rounds COUNT]
"""

import argparse
import fcntl
import json
import os
import resource
import signal
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path

BLOCK = os.urandom(4096)
MEBIBYTE = os.urandom(1 << 20)
STREAM_MIB = 128
SMALL_FILES = 400
REOPENS = 10_000
# The time for which the probes run before and after a restart or a crash.
MARGIN_S = 1.5

Results = defaultdict[str, list[float]]


@contextmanager
def mounted(option: str) -> Iterator[Path]:
    """Mounts the cluster once more. The client's pid is in the file `pid` beside the mount point."""
    at = Path(os.environ["DFS_CLUSTER"], option, "mnt")
    at.mkdir(parents=True)
    credential = Path(os.environ["DFS_CLUSTER"], "credentials/mount/client.credential")
    command = ["dfs-fuse", "--master", os.environ["DFS_MASTER"], "-o", f"tcp,{option}", str(at)]
    subprocess.run([*command, "--credential", credential, "--pid-file", at.with_name("pid")], check=True)
    try:
        yield at
    finally:
        subprocess.run(["umount", "--lazy", at], check=True)


def write_stream(top: Path) -> int:
    with open(top / "stream", "wb", buffering=0) as file:
        file.writelines(MEBIBYTE for _ in range(STREAM_MIB))
        os.fsync(file.fileno())
    return STREAM_MIB


def read_stream(top: Path) -> int:
    with open(top / "stream", "rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        if any(file.read(len(MEBIBYTE)) != MEBIBYTE for _ in range(STREAM_MIB)):
            sys.exit(f"{file.name} has wrong contents")
    return STREAM_MIB


def create_files(top: Path) -> int:
    for number in range(SMALL_FILES):
        (top / str(number)).write_bytes(BLOCK)
    return SMALL_FILES


def reopen_file(top: Path) -> int:
    for _ in range(REOPENS):
        os.close(os.open(top / "0", os.O_RDONLY))
    return REOPENS


WORKLOADS: dict[str, Callable[[Path], int]] = {
    "write, MiB/s": write_stream,
    "read, MiB/s": read_stream,
    "creates/s": create_files,
    "opens/s": reopen_file,
}


def measure_rates(mounts: dict[str, Path], rounds: int, results: Results) -> None:
    """Runs each workload on one mount after the other, in an order that alternates."""
    for number in range(rounds):
        order = list(mounts)[:: 1 if number % 2 else -1]
        tops = {name: mounts[name] / f"{name}-{number}" for name in order}
        for top in tops.values():
            top.mkdir()
        for title, workload in WORKLOADS.items():
            for name, top in tops.items():
                began = time.monotonic()
                results[f"{title}, {name}"].append(workload(top) / (time.monotonic() - began))
        for top in tops.values():
            # An unlink would move the data to the trash.
            os.truncate(top / "stream", 0)


def hold_files(top: Path, count: int, parent: Connection) -> None:
    """Keeps files open, and times calls on them. It is a process of its own, because starting a command would flush them."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (count + 100, count + 100))
    fds = [os.open(top / str(number), os.O_CREAT | os.O_RDWR) for number in range(count)]
    probes: list[Callable[[], object]] = [
        lambda: os.fstatvfs(fds[-1]),
        lambda: os.pread(fds[-2], 1, 0),
        lambda: os.close(os.open(top / "0", os.O_RDONLY)),
    ]

    def longest_call(probe: Callable[[], object]) -> float:
        longest = 0.0
        while not parent.poll(0.002):
            began = time.monotonic()
            probe()
            longest = max(longest, time.monotonic() - began)
        return longest

    while (event := parent.recv()) is not None:
        written = fds[: count // 10] if event == "restart" else []
        for fd in written:
            fcntl.flock(fd, fcntl.LOCK_EX)
            os.pwrite(fd, BLOCK, 0)
        with ThreadPoolExecutor(len(probes)) as threads:
            calls = threads.map(longest_call, probes)
            parent.send("probing")
            longest = max(calls)
        parent.recv()
        for fd in written:
            os.fsync(fd)
            fcntl.flock(fd, fcntl.LOCK_UN)
        parent.send(longest)


def measure_pauses(at: Path, files: int, rounds: int, results: Results) -> None:
    events: dict[str, Callable[[], object]] = {
        "no event": lambda: None,
        "restart": lambda: subprocess.run(["dfs-fuse", "--restart", at], check=True, stdout=subprocess.DEVNULL),
        "crash": lambda: os.kill(int(at.with_name("pid").read_text()), signal.SIGKILL),
    }
    (at / "open").mkdir()
    context = get_context("spawn")
    ours, theirs = context.Pipe()
    holder = context.Process(target=hold_files, args=(at / "open", files, theirs), daemon=True)
    holder.start()
    theirs.close()
    for name, event in events.items():
        for _ in range(rounds):
            ours.send(name)
            ours.recv()
            time.sleep(0 if name == "restart" else MARGIN_S)
            event()
            time.sleep(MARGIN_S)
            ours.send("stop")
            results[f"longest call, s, {name}"].append(ours.recv())
    ours.send(None)
    holder.join()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=10_000, help="open files during a restart")
    parser.add_argument("--rounds", type=int, default=20, help="rounds of each rate; a quarter as many of each pause")
    args = parser.parse_args()
    if args.files < 10 or args.rounds < 4 or "MNT" not in os.environ:
        parser.error("needs at least 10 files and 4 rounds, and must be run by `scripts/bench.sh run`")
    results: Results = defaultdict(list)
    if "DFS_CLUSTER" in os.environ:
        with ExitStack() as stack:
            mounts = {option: stack.enter_context(mounted(option)) for option in ("supervise", "nosupervise")}
            measure_rates(mounts, args.rounds, results)
            measure_pauses(mounts["supervise"], args.files, args.rounds // 4, results)
        for title in WORKLOADS:
            pairs = zip(results[f"{title}, supervise"], results[f"{title}, nosupervise"], strict=True)
            results[f"{title}, ratio"] = [supervised / plain for supervised, plain in pairs]
    else:
        measure_rates({"peer": Path(os.environ["MNT"])}, args.rounds // 4, results)
    Path(os.environ["RESULT"]).write_text(json.dumps(results))
    for name, values in sorted(results.items()):
        print(f"{name:32} median {statistics.median(values):9.3f}, from {min(values):.3f} to {max(values):.3f}")


if __name__ == "__main__":
    main()
