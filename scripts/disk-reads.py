#!/usr/bin/python3
"""Times random reads of 4 KiB that bypass the client's cache, and compares their bytes with a local copy.

disk-reads.py FILE COPY COUNT    prints the median and the 99th percentile in milliseconds
disk-reads.py --forget FILE...   drops files from the page cache
"""

import contextlib
import mmap
import os
import random
import sys
import time

BLOCK = 4096


def forget(paths: list[str]) -> None:
    for path in paths:
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
            os.fdatasync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure(path: str, copy: str, count: int) -> None:
    remote, local = os.open(path, os.O_RDONLY | os.O_DIRECT), os.open(copy, os.O_RDONLY)
    buffer, times = mmap.mmap(-1, BLOCK), []
    for block in random.sample(range(os.fstat(local).st_size // BLOCK), count):
        began = time.monotonic()
        length = os.preadv(remote, [buffer], block * BLOCK)
        times.append(1000 * (time.monotonic() - began))
        if buffer[:length] != os.pread(local, BLOCK, block * BLOCK):
            sys.exit(f"{path}: block {block} differs")
    times.sort()
    print(f"{times[count // 2]:.1f} {times[count * 99 // 100]:.1f}")


if sys.argv[1] == "--forget":
    forget(sys.argv[2:])
else:
    measure(sys.argv[1], sys.argv[2], int(sys.argv[3]))
