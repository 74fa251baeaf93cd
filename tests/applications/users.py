"""Workloads and oracles for tests/tests/production/users.rs and scripts/bench-users.sh."""

import glob
import json
import os
import random
import stat
import sys
import time
from collections.abc import Callable, Iterable
from typing import Any

BLOCK = 256 << 10
Line = dict[str, Any]


def repeat(seconds: str, call: Callable[[], int]) -> None:
    """Prints how much the calls have done per second."""
    began, done = time.monotonic(), 0
    while time.monotonic() - began < float(seconds):
        done += call()
    print(int(done / (time.monotonic() - began)))


def storm(directory: str, seconds: str) -> None:
    """Creates, renames and removes names. Each is one operation."""
    def call() -> int:
        os.symlink("target", f"{directory}/a")
        os.rename(f"{directory}/a", f"{directory}/b")
        os.unlink(f"{directory}/b")
        return 3
    repeat(seconds, call)


def stream(path: str, seconds: str) -> None:
    """Writes blocks and reads them back, past the page cache."""
    file, offsets = os.open(path, os.O_RDWR | os.O_CREAT | os.O_DIRECT), iter(range(1 << 62))
    def call() -> int:
        data, offset = os.urandom(BLOCK), next(offsets) % 16 * BLOCK
        assert os.pwrite(file, data, offset) == BLOCK and os.pread(file, BLOCK, offset) == data
        return 2 * BLOCK
    repeat(seconds, call)
    os.fsync(file)
    os.close(file)


def probe(path: str, seconds: str) -> None:
    """Prints the median and the 99th percentile in ms: of small direct reads of a file, or of synced changes in a directory."""
    file, began = os.open(path, os.O_RDONLY if os.path.isdir(path) else os.O_DIRECT), time.monotonic()
    times: list[float] = []
    size = os.fstat(file).st_size
    while (start := time.monotonic()) - began < float(seconds):
        if os.path.isdir(path):
            (os.rmdir if len(times) % 2 else os.mkdir)(f"{path}/{began}")
            os.fsync(file)
        else:
            os.pread(file, 4096, random.randrange(size >> 12) << 12)
        times.append(1000 * (time.monotonic() - start))
        time.sleep(0.005)
    times.sort()
    print(f"{times[len(times) // 2]:.1f} {times[len(times) * 99 // 100]:.1f}")


def path_of(line: Line, key: str) -> bytes:
    return bytes.fromhex(line[f"{key}_hex"]) if f"{key}_hex" in line else str(line[key]).encode()


def merged(directories: Iterable[str]) -> list[Line]:
    lines: dict[tuple[int, int], Line] = {}
    for name in (name for directory in directories for name in glob.glob(f"{directory}/*.jsonl")):
        assert stat.S_IMODE(os.stat(name).st_mode) == 0o600, name
        with open(name, encoding="utf-8") as file:
            # splitlines also breaks at the Unicode line separators.
            for line in map(json.loads, file.read().splitlines()):
                if "step" in line:
                    assert lines.setdefault((line["index"], line["step"]), line) == line, line
    return [lines[key] for key in sorted(lines)]


def replay(mount: str, *directories: str) -> None:
    """Checks that the audit logs lead from an empty filesystem to the mounted tree."""
    names, attrs, top = {}, {}, os.fsencode(mount)
    for line in merged(directories):
        op, path = line["op"], path_of(line, "path")
        if "mode" in line:
            attrs[line["ino"]] = (int(line["mode"], 8), line["owner"], line["group"])
        if op in ("create", "mkdir", "symlink", "mknod", "link", "restore", "clone", "snapshot-restore"):
            names[path] = line["ino"]
        elif op in ("unlink", "rmdir", "snapshot-remove"):
            assert names.pop(path) == line["ino"], line
        elif op == "rename":
            new = path_of(line, "new_path")
            assert names.get(new) == line.get("replaced_ino"), line
            for old in [old for old in names if (old + b"/").startswith(path + b"/")]:
                names[new + old[len(path):]] = names.pop(old)
        elif op in ("chmod", "chown", "truncate", "acl", "default-acl") and path != b"/":
            assert names[path] == line["ino"], line
    found = {}
    for directory, subdirectories, files in os.walk(top):
        for path in (directory + b"/" + name for name in subdirectories + files):
            it = os.lstat(path)
            found[path[len(top):]] = (it.st_ino, (stat.S_IMODE(it.st_mode), it.st_uid, it.st_gid))
    logged = {path: (ino, attrs[ino]) for path, ino in names.items()}
    assert logged == found, sorted(logged.items() ^ found.items())[:10]
    print(f"the audit log explains all {len(found)} names")


if __name__ == "__main__":
    calls: list[Callable[..., None]] = [storm, stream, probe, replay]
    {call.__name__: call for call in calls}[sys.argv[1]](*sys.argv[2:])
