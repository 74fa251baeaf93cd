"""What the Samba and NFS checks share: the two dfs mounts of lib.sh, its users, locks and client restarts."""

import errno
import fcntl
import os
import pwd
import shutil
import signal
import subprocess
import time
import unittest
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

MIB = 1 << 20
TIMEOUT_S = 120
PROGRAM = "/usr/local/bin/dfs-fuse"
EXPORTED_MOUNT = Path("/mnt/dfs")
# The shared directory, as another dfs client sees it.
OTHER = Path(os.environ["OTHER_MOUNT"]) / "projects"


def run(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=TIMEOUT_S).stdout


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {TIMEOUT_S} s until {what}")
        time.sleep(0.2)


@contextmanager
def acting_as(name: str) -> Iterator[None]:
    user, before = pwd.getpwnam(name), (os.geteuid(), os.getegid(), os.getgroups())

    def become(uid: int, gid: int, groups: list[int]) -> None:
        os.seteuid(0)
        os.setgroups(groups)
        os.setegid(gid)
        os.seteuid(uid)

    become(user.pw_uid, user.pw_gid, os.getgrouplist(name, user.pw_gid))
    try:
        yield
    finally:
        become(*before)


def try_lock(fd: int, start: int, length: int) -> bool:
    """Takes an exclusive fcntl lock, or returns False if it conflicts with another."""
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, length, start)
    except OSError as error:
        if error.errno not in (errno.EAGAIN, errno.EACCES):
            raise
        return False
    return True


def is_locked(path: Path, start: int, length: int) -> bool:
    with path.open("r+b") as file:
        return not try_lock(file.fileno(), start, length)


def client_pid() -> int:
    return int(Path(os.environ["CLIENT_PID_FILE"]).read_text() or 0)


def restart_client() -> None:
    """Replaces the program's file, as an upgrade does, and switches the exported mount to it."""
    with acting_as("root"):
        Path(shutil.copy(PROGRAM, f"{PROGRAM}.new")).replace(PROGRAM)
        assert os.readlink(f"/proc/{client_pid()}/exe") == f"{PROGRAM} (deleted)"
        run(PROGRAM, "--restart", EXPORTED_MOUNT)
        assert os.readlink(f"/proc/{client_pid()}/exe") == PROGRAM


def crash_client() -> None:
    """Kills the exported mount's client, and waits for its successor."""
    with acting_as("root"):
        before = client_pid()
        assert before > 1
        os.kill(before, signal.SIGKILL)
        wait_until("another process serves the mount", lambda: client_pid() not in (0, before))


class SharedDirectory(unittest.TestCase):
    """Gives each test a directory in the share, which the group `project` may write."""

    def setUp(self) -> None:
        self.name = f"{type(self).__name__}-{self._testMethodName}"
        self.other = OTHER / self.name
        signal.signal(signal.SIGALRM, lambda *_: self.fail("the test did not finish in time"))
        signal.alarm(TIMEOUT_S + 60)
        os.umask(0o002)
        self.other.mkdir()
