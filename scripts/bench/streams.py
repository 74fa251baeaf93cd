"""Times reads and writes of one large file on the system that measure.sh has started, and records what they cost.

Usage: streams.py MIB WORKLOAD...
Reads the variables of measure.sh from the environment, and writes its figures as JSON to the file RESULT.
"""

import json
import mmap
import os
import random
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from everyday import as_team_member
from process_costs import Costs

KIB, MIB = 1 << 10, 1 << 20
PAGE = 4 * KIB
# Incompressible. Each MiB of a file is this block, with its number in the first eight bytes.
BLOCK = random.Random(1).randbytes(MIB)
# The streams of the workloads that look for serial parts.
MANY = 32


def expected(offset: int, length: int) -> bytes:
    """Returns the contents of a range within one MiB."""
    number, start = divmod(offset, MIB)
    return BLOCK[start : start + length] if start else number.to_bytes(8, "little") + BLOCK[8:length]


def require(is_right: bool, what: str) -> None:
    if not is_right:
        sys.exit(f"wrong data in {what}")


def in_parallel(count: int, work: Callable[[int], int]) -> int:
    with ThreadPoolExecutor(count) as pool:
        return sum(pool.map(work, range(count)))


def write(path: Path, mib: int) -> int:
    block = bytearray(BLOCK)
    with path.open("wb", buffering=0) as file:
        for number in range(mib):
            block[:8] = number.to_bytes(8, "little")
            require(file.write(block) == MIB, f"a short write to {path}")
        os.fsync(file.fileno())
    return mib * MIB


def read(path: Path, numbers: range, compared: int = 64) -> int:
    """Reads these MiBs of the file, and compares the first bytes of each."""
    block = bytearray(MIB)
    with path.open("rb", buffering=0) as file:
        file.seek(numbers.start * MIB)
        for number in numbers:
            is_whole = file.readinto(block) == MIB
            require(is_whole and block[:compared] == expected(number * MIB, compared), f"MiB {number} of {path}")
    return len(numbers) * MIB


@dataclass(frozen=True)
class Suite:
    """Each workload returns the bytes that it has read or written."""

    path: Path
    mib: int

    def part(self, index: int) -> Path:
        return self.path.with_suffix(f".{index}")

    def read_parts(self, streams: int) -> int:
        share = self.mib // streams
        return in_parallel(streams, lambda index: read(self.path, range(index * share, (index + 1) * share)))

    def touch(self) -> int:
        with self.path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as pages:
            require(pages[8::PAGE] == BLOCK[8::PAGE] * self.mib, "the mapping")
        return self.mib * MIB

    def sample(self, count: int, length: int) -> int:
        choose = random.Random(length)
        with self.path.open("rb", buffering=0) as file:
            for _ in range(count):
                offset = choose.randrange(self.mib * MIB // length) * length
                require(os.pread(file.fileno(), length, offset) == expected(offset, length), f"offset {offset}")
        return count * length

    def workloads(self) -> dict[str, tuple[str, Callable[[], int]]]:
        large, small = self.mib * 10 // 3, self.mib * 40 // 3
        return {
            "write": ("Write and `fsync`", lambda: write(self.path, self.mib)),
            "read": ("Read", lambda: self.read_parts(1)),
            "read8": ("Read in eight streams", lambda: self.read_parts(8)),
            "mmap": ("Touch every page of a mapping", self.touch),
            "random128k": (f"{large:,} random reads of 128 KiB", lambda: self.sample(large, 128 * KIB)),
            "random4k": (f"{small:,} random reads of 4 KiB", lambda: self.sample(small, 4 * KIB)),
            "cold": ("Read from disk", lambda: self.read_parts(1)),
            "read32": (f"Read in {MANY} streams", lambda: self.read_parts(MANY)),
            "write32": (
                f"Write {MANY} files",
                lambda: in_parallel(MANY, lambda index: write(self.part(index), self.mib // MANY)),
            ),
        }


def drop_pages(path: Path) -> None:
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def touch_free_memory(mib: int) -> None:
    """A virtual machine's host takes free memory back, and its first use then costs more than all the work that is measured."""
    mmap.mmap(-1, mib * MIB, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE).close()


def main(mib: int, selected: list[str]) -> None:
    os.chdir("/")
    suite, figures = Suite(Path(os.environ["TEAM"]) / "stream", mib), {}
    for name, (title, action) in suite.workloads().items():
        if name != "write" and name not in selected:
            continue
        # A peer's unsynced data must not be written back during the next workload.
        os.sync()
        if name == "cold":
            Path("/proc/sys/vm/drop_caches").write_text("1")
        elif name != "write":
            drop_pages(suite.path)
        touch_free_memory(3 * mib)
        before = Costs.so_far()
        with as_team_member():
            began = time.perf_counter()
            moved = action()
            seconds = time.perf_counter() - began
        costs = Costs.so_far().since(before)
        print(f"{name:10} {seconds:6.2f} s {moved / seconds / 1e6:5.0f} MB/s  {costs.summary(moved)}", flush=True)
        if name in selected:
            figures[name] = {"title": title, "seconds": seconds, "bytes": moved, "costs": costs.by_process}
    files = [(suite.path, mib)] + [(suite.part(index), mib // MANY) for index in range(MANY * ("write32" in selected))]
    for path, size in files:
        drop_pages(path)
        read(path, range(size), compared=MIB)
    Path(os.environ["RESULT"]).write_text(json.dumps(figures))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
