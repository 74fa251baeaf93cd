"""What the workloads share. They run on the system that measure.sh has started, and read its variables from the environment."""

import os
import pwd
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

KIB, MIB = 1 << 10, 1 << 20
UNTIMED_THREADS = 8
# Keeps the user's settings, such as core.fsync or a proxy, out of the measurement.
ENVIRONMENT = {
    "PATH": os.environ["PATH"],
    "LC_ALL": "C",
    "GIT_CONFIG_GLOBAL": os.devnull,
    "GIT_CONFIG_NOSYSTEM": "1",
    # On local FUSE, root owns every file.
    "GIT_CONFIG_PARAMETERS": "'safe.directory=*'",
}
T = TypeVar("T")
U = TypeVar("U")


class Seconds(float):
    """The result of an action that has timed itself."""


@dataclass(frozen=True)
class Row:
    """One line of the table of bench.sh."""

    title: str
    # The count by which round trips are divided, or 0 if the work is not serial.
    operations: int
    action: Callable[[], object]
    # Gets the action's result, and exits if anything is wrong.
    check: Callable[[Any], None] = lambda _: None
    prepare: Callable[[], object] = lambda: None
    # The rows of its group whose results it uses.
    needs: tuple[str, ...] = ()
    # Whether it starts on a new mount, whose caches are empty.
    is_cold: bool = False
    # Whether it is checked through a new mount, because the writer's caches could hide what the cluster has lost.
    stores: bool = False
    # The data that it adds to the page cache.
    mib: int = 0


def system() -> str:
    return os.environ["SYSTEM"]


def team(mount: int = 0) -> Path:
    """Returns the team directory on one of the mounts."""
    return Path(os.environ["MOUNT_POINTS"].splitlines()[mount]) / Path(os.environ["TEAM"]).name


def require(condition: bool, failure: str) -> None:
    if not condition:
        sys.exit(f"wrong result: {failure}")


def run(*command: str | Path, stdin: str = "") -> str:
    """Returns the command's output. Exits if the command fails."""
    with subprocess.Popen(command, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            output, errors = process.communicate(stdin)
        except BaseException:
            process.kill()
            # Its children keep the mount busy until they have closed the pipes.
            process.communicate()
            raise
    if process.returncode != 0:
        sys.exit(f"`{' '.join(map(str, command))[:300]}` exited with {process.returncode}:\n{(output + errors)[-2000:]}")
    return output


def for_each(function: Callable[[T], U], items: Iterable[T], threads: int = UNTIMED_THREADS) -> list[U]:
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(function, items))


def remount() -> None:
    # A file, because a pipe would stay open in a client that inherits it.
    with tempfile.TemporaryFile("w+") as output:
        if subprocess.run(["bash", "-c", os.environ["REMOUNT"]], stdout=output, stderr=output, check=False).returncode:
            output.seek(0)
            sys.exit(f"the remount failed:\n{output.read()}")


@contextmanager
def as_team_member() -> Iterator[None]:
    """Acts as the user nobody, who has the team's group as a supplementary group."""
    user = pwd.getpwnam("nobody")
    os.setgroups([int(os.environ["TEAM_GID"])])
    os.setresgid(user.pw_gid, user.pw_gid, 0)
    os.setresuid(user.pw_uid, user.pw_uid, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)
        os.setresgid(0, 0, 0)


def sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def results(directory: Path) -> list[tuple[str, int, Path]]:
    """Returns the system, delay and path of each result, whose name is SYSTEM.DELAY.ROUND."""
    matches = ((re.fullmatch(r"([a-z-]+)\.(\d+)\.\d+", path.name), path) for path in sorted(directory.iterdir()))
    return [(match[1], int(match[2]), path) for match, path in matches if match]


def print_table(heads: list[str], rows: dict[str, list[str]]) -> None:
    print("\n| Workload | " + " | ".join(heads) + " |\n|---|" + "--:|" * len(heads))
    for title, cells in rows.items():
        print(f"| {title} | " + " | ".join(cells) + " |")
