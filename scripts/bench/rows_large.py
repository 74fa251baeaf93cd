"""Reads and writes of one large file on a mount."""

import mmap
import os
import random
from collections.abc import Callable
from pathlib import Path

from harness import KIB, MIB, Row, for_each, require, run, team
from inputs import Inputs

PAGE = 4 * KIB
# Incompressible. Each MiB of a file is this block, with its number in the first eight bytes.
BLOCK = random.Random(1).randbytes(MIB)
# The streams of the rows that look for serial parts.
MANY = 32


def expected(offset: int, length: int) -> bytes:
    """Returns the contents of a range within one MiB."""
    number, start = divmod(offset, MIB)
    return BLOCK[start : start + length] if start else number.to_bytes(8, "little") + BLOCK[8:length]


def write(path: Path, mib: int) -> None:
    block = bytearray(BLOCK)
    with path.open("wb", buffering=0) as file:
        for number in range(mib):
            block[:8] = number.to_bytes(8, "little")
            require(file.write(block) == MIB, f"a short write to {path}")
        os.fsync(file.fileno())


def read(path: Path, numbers: range, compared: int = 64) -> None:
    """Reads these MiBs of the file, and compares the first bytes of each."""
    block = bytearray(MIB)
    with path.open("rb", buffering=0) as file:
        file.seek(numbers.start * MIB)
        for number in numbers:
            is_whole = file.readinto(block) == MIB
            require(is_whole and block[:compared] == expected(number * MIB, compared), f"MiB {number} of {path}")


def drop_servers_pages() -> None:
    for name in run("find", os.environ["DATA"], "-xdev", "-type", "f", "-size", "+512k", "-ignore_readdir_race").splitlines():
        try:
            with open(name, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        except FileNotFoundError:
            continue


def rows(inputs: Inputs) -> dict[str, Row]:
    mib, rng = inputs.mib, random.Random(inputs.seed)
    overwritten = {page * PAGE: rng.randbytes(PAGE) for page in rng.sample(range(mib * MIB // PAGE), inputs.overwrites)}

    def path(suffix: object = "") -> Path:
        return team() / f"stream{suffix}"

    def read_parts(streams: int) -> None:
        for_each(lambda index: read(path(), range(mib * index // streams, mib * (index + 1) // streams)), range(streams), streams)

    def touch() -> None:
        with path().open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as pages:
            for start in range(0, mib * MIB, MIB):
                require(pages[start + 8 : start + MIB : PAGE] == BLOCK[8::PAGE], f"the mapping at offset {start}")

    def compare(ranges: dict[int, bytes]) -> None:
        with path().open("rb", buffering=0) as file:
            for offset, data in ranges.items():
                require(os.pread(file.fileno(), len(data), offset) == data, f"offset {offset} of {path()}")

    def overwrite() -> None:
        with path().open("r+b", buffering=0) as file:
            for offset, data in overwritten.items():
                os.pwrite(file.fileno(), data, offset)
                os.fsync(file.fileno())

    def check_many(_: object) -> None:
        for_each(lambda index: read(path(index), range(mib // MANY), MIB), range(MANY))

    def reading(title: str, action: Callable[[], object], operations: int = 0, prepare: Callable[[], object] = lambda: None) -> Row:
        return Row(title, operations, action, prepare=prepare, needs=("write",), is_cold=True, mib=mib)

    def sampling(count: int, length: int) -> Row:
        offsets = [number * length for number in rng.sample(range(mib * MIB // length), count)]
        ranges: dict[int, bytes] = {}
        return reading(
            f"{count:,} random reads of {length // KIB} KiB", lambda: compare(ranges), count,
            lambda: ranges.update((offset, expected(offset, length)) for offset in offsets),
        )

    found = {
        "write": Row(
            f"write {mib:,} MiB and `fsync`", 0, lambda: write(path(), mib), lambda _: read(path(), range(mib), MIB), stores=True, mib=3 * mib
        ),
        "read": reading(f"read {mib:,} MiB", lambda: read(path(), range(mib))),
        "read8": reading("read them in 8 streams", lambda: read_parts(8)),
        "mmap": reading("touch every page of a mapping", touch),
        "random128k": sampling(inputs.reads_128k, 128 * KIB),
        "random4k": sampling(inputs.reads_4k, PAGE),
        "cold": reading("read them from disk", lambda: read(path(), range(mib)), prepare=drop_servers_pages),
    }
    if "THREADS" in os.environ:
        found["read32"] = reading(f"read them in {MANY} streams", lambda: read_parts(MANY))
        found["write32"] = Row(
            f"write them to {MANY} files", 0, lambda: for_each(lambda index: write(path(index), mib // MANY), range(MANY), MANY),
            check_many, stores=True, is_cold=True, mib=3 * mib,
        )
    found["overwrite"] = Row(
        f"{len(overwritten):,} random writes of 4 KiB, each with `fsync`", len(overwritten), overwrite, lambda _: compare(overwritten),
        needs=("write",), is_cold=True, stores=True,
    )
    return found
