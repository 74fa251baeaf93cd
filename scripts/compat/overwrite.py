#!/usr/bin/env python3
"""Writes blocks that end in their own CRC32C. All of them have the same CRC32C, so no overwrite changes a checksum.

Usage: overwrite.py MODE DIRECTORY EXPECTED NAME...

Each file has a local copy in EXPECTED, which gives its size and gets every write that fsync has acknowledged.

  all    Writes every block once.
  first  Writes the first block once.
  loop   Writes one block after another until EXPECTED.stop exists, and prints a line per round.
"""

import os
import sys
import time
from pathlib import Path

BLOCK = 4096
STAMP = 60
CRC_MASK = 0xFFFFFFFF
PADDING = b"." * (BLOCK - STAMP - 4)
ROUND_PAUSE_S = 0.1


def crc32c(data: bytes, previous: int = 0) -> int:
    crc = previous ^ CRC_MASK
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ CRC_MASK


PADDING_CRC = crc32c(PADDING)


def new_block(index: int) -> bytes:
    stamp = f"\nblock {index} written at {time.time_ns()}\n".encode().ljust(STAMP)
    return PADDING + stamp + crc32c(stamp, PADDING_CRC).to_bytes(4, "little")


class File:
    def __init__(self, path: Path, expected: Path) -> None:
        self.stored = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
        self.expected = os.open(expected, os.O_WRONLY)
        self.blocks = expected.stat().st_size // BLOCK

    def write(self, first: int, count: int) -> None:
        data = b"".join(new_block(index) for index in range(first, first + count))
        written = os.pwrite(self.stored, data, first * BLOCK)
        os.fsync(self.stored)
        copied = os.pwrite(self.expected, data, first * BLOCK)
        assert written == copied == len(data), "short write"


def loop(files: list[File], stop: Path) -> None:
    rounds = 0
    while not stop.exists():
        # In sequence, so that a block that a replica missed is overwritten as late as possible.
        for file in files:
            file.write(rounds % file.blocks, 1)
        rounds += 1
        print(rounds, flush=True)
        time.sleep(ROUND_PAUSE_S)


def main() -> None:
    if len(sys.argv) < 5 or sys.argv[1] not in ("all", "first", "loop"):
        sys.exit(__doc__)
    mode, directory, expected, *names = sys.argv[1:]
    assert crc32c(new_block(0)) == 0x48674BC7, "a block's checksum must be the residue of CRC32C"
    files = [File(Path(directory, name), Path(expected, name)) for name in names]
    if mode == "loop":
        loop(files, Path(f"{expected}.stop"))
    else:
        for file in files:
            file.write(0, file.blocks if mode == "all" else 1)


if __name__ == "__main__":
    main()
