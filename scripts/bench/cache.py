"""Measures passes over two data sets through the disk cache, on the cluster that measure.sh has started.

Usage: cache.py MIB PASSTHROUGH_PROGRAM
Reads the variables of measure.sh from the environment, prints one table, and exits if any byte is wrong.
"""

import contextlib
import json
import os
import random
import resource
import shutil
import subprocess
import sys
import time
import zlib
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path

LARGE_BYTES = 128 << 20
SMALL_BYTES = 110_000
FILES_PER_DIRECTORY = 1000
CALL_BYTES = 1 << 20
NOBODY = 65534
WORK = Path(os.environ["RESULT"] + ".d")


@dataclass
class DataSet:
    name: str
    readers: int
    size: int
    # Each file's path and the CRC-32 of its first page, which a timed pass checks.
    files: dict[str, int]


@dataclass
class Pass:
    mb_per_s: float
    # The bytes from the chunk servers, in percent of the data set.
    fetched: float


def run(*command: object) -> str:
    return subprocess.run([str(word) for word in command], check=True, stdout=subprocess.PIPE, text=True).stdout


def dfs(*arguments: object) -> str:
    return run("dfs", "--credential", Path(os.environ["DFS_CLUSTER"]) / "admin.credential", *arguments)


def generate(name: str, file_bytes: int, total: int, readers: int) -> DataSet:
    files = {}
    for number in range(total // file_bytes):
        path, data = f"{name}/{number // FILES_PER_DIRECTORY}/{number}", os.urandom(file_bytes)
        (WORK / "local" / path).parent.mkdir(parents=True, exist_ok=True)
        (WORK / "local" / path).write_bytes(data)
        files[path] = zlib.crc32(data[:4096])
    run("cp", "--recursive", WORK / "local" / name, os.environ["TEAM"])
    return DataSet(name, readers, len(files) * file_bytes, files)


def limit_link() -> None:
    """Limits all that the chunk servers send from their ports to 1 Gbit/s, and counts it."""
    run("tc", "qdisc", "add", "dev", "lo", "root", "handle", "1:", "htb")
    run("tc", "class", "add", "dev", "lo", "parent", "1:", "classid", "1:1", "htb", "rate", "1gbit", "burst", "1m", "cburst", "1m", "quantum", "65536")
    for server in json.loads(dfs("--json", "server", "list"))["servers"]:
        port = server["addr"]["tcp"].rsplit(":", 1)[1]
        run(*f"tc filter add dev lo parent 1: protocol ip u32 match ip sport {port} 0xffff flowid 1:1".split())


def link_bytes() -> int:
    return int(run("tc", "-s", "class", "show", "dev", "lo").split("Sent ")[1].split()[0])


@contextlib.contextmanager
def mounted(*command: object) -> Iterator[Path]:
    at = WORK / "measured"
    at.mkdir(exist_ok=True)
    run(*command, at)
    try:
        yield at
    finally:
        run("umount", at)


def client(*options: str) -> contextlib.AbstractContextManager[Path]:
    state = f"DFS_STATE_DIR={os.environ['DFS_CLUSTER']}/credentials/mount"
    return mounted("env", state, "dfs-fuse", "--master", os.environ["DFS_MASTER"], "-o", ",".join(["tcp", "subdir=/team", *options]))


def become_member() -> None:
    os.setgroups([int(os.environ["TEAM_GID"])])
    os.setgid(NOBODY)
    os.setuid(NOBODY)


def read_files(at: Path, files: list[tuple[str, int]]) -> int:
    buffer, total = bytearray(CALL_BYTES), 0
    for path, checksum in files:
        descriptor = os.open(f"{at}/{path}", os.O_RDONLY)
        count = os.readv(descriptor, [buffer])
        if zlib.crc32(buffer[:4096]) != checksum:
            raise ValueError(f"{path} has wrong data")
        while count:
            total += count
            count = os.readv(descriptor, [buffer])
        os.close(descriptor)
    return total


def measure(at: Path, data: DataSet) -> Pass:
    """Reads all files in a new order, after dropping the page cache."""
    files = random.sample(list(data.files.items()), len(data.files))
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("1")
    with ProcessPoolExecutor(data.readers, initializer=become_member) as pool:
        before, began = link_bytes(), time.perf_counter()
        total = sum(pool.map(read_files, [at] * data.readers, [files[first :: data.readers] for first in range(data.readers)]))
        took = time.perf_counter() - began
    if total != data.size:
        sys.exit(f"read {total} bytes instead of {data.size}")
    return Pass(total / took / 1e6, 100 * (link_bytes() - before) / total)


def measure_all(data: DataSet, passthrough: str) -> dict[str, Pass]:
    cache = f"cachedir={WORK / 'cache'}"
    passes = {}
    with mounted(passthrough, "-o", f"allow_other,cache=always,source={WORK / 'local'}") as at:
        measure(at, data)
        passes["Local FUSE, second pass"] = measure(at, data)
    with client() as at:
        passes["No cache, first pass"] = measure(at, data)
    with client(cache) as at:
        passes["First pass"] = measure(at, data)
        passes["Second pass"] = measure(at, data)
        if problem := json.loads(dfs("--json", "cache", at))[0]["problem"]:
            sys.exit(f"the cache cannot be measured: {problem}")
    with client(cache) as at:
        passes["After a remount"] = measure(at, data)
        run("diff", "--recursive", WORK / "local" / data.name, at / data.name)
    shutil.rmtree(WORK / "cache")
    with client(cache, f"cachesize={data.size // 2}") as at:
        measure(at, data)
        passes["Half the cache, second pass"] = measure(at, data)
        passes["Half the cache, third pass"] = measure(at, data)
    shutil.rmtree(WORK / "cache")
    return passes


def main() -> None:
    total = int(sys.argv[1]) << 20
    # The passthrough holds a descriptor for each file.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    os.umask(0o022)
    sets = [generate("large", LARGE_BYTES, total, readers=1), generate("small", SMALL_BYTES, total, readers=8)]
    while json.loads(dfs("--json", "status"))["chunks_open"]:
        time.sleep(1)
    limit_link()
    large, small = (measure_all(data, sys.argv[2]) for data in sets)
    print("| Pass | Large files, MB/s | From servers | Small files, MB/s | From servers |\n|---|--:|--:|--:|--:|")
    for name in large:
        cells = (f"{result.mb_per_s:.0f} | {result.fetched:.1f} %" for result in (large[name], small[name]))
        print(f"| {name} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
