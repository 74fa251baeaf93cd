"""Writes a set of small files, or reads them whole with Zipf-distributed popularity. Used by bench-hot.sh."""

import argparse
import itertools
import mmap
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

EXPONENT = 1.1
THREADS = 8


def read_until(end: float, files: list[Path], size: int) -> list[float]:
    """Opens, reads and closes random files, bypassing the page cache. Returns the completion times."""
    weights = list(itertools.accumulate(rank**-EXPONENT for rank in range(1, len(files) + 1)))
    buffer = mmap.mmap(-1, size)
    done: list[float] = []
    while time.time() < end:
        path = random.choices(files, cum_weights=weights)[0]
        fd = os.open(path, os.O_RDONLY | os.O_DIRECT)
        if os.readv(fd, [buffer]) != size:
            raise OSError(f"short read of {path}")
        os.close(fd)
        done.append(time.time())
    return done


def read(files: list[Path], size: int, seconds: int, log: Path) -> None:
    """Reads with several threads and logs each read in fio's format."""
    end = time.time() + seconds
    with ThreadPoolExecutor(THREADS) as pool:
        readers = [pool.submit(read_until, end, files, size) for _ in range(THREADS)]
    log.write_text("".join(f"{at * 1000:.0f}, 0, 0, {size}\n" for reader in readers for at in reader.result()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["write", "read"])
    parser.add_argument("directory", type=Path)
    parser.add_argument("files", type=int)
    parser.add_argument("size", type=int, help="bytes per file")
    parser.add_argument("--seconds", type=int, default=40)
    parser.add_argument("--log", type=Path, default=Path("/dev/stdout"))
    args = parser.parse_args()
    files = [args.directory / ("hot" if rank == 1 else f"file{rank}") for rank in range(1, args.files + 1)]
    if args.action == "read":
        read(files, args.size, args.seconds, args.log)
    else:
        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(lambda path: path.write_bytes(os.urandom(args.size)), files))


if __name__ == "__main__":
    main()
