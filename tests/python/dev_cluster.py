"""Runs programs, waits for conditions and controls a `dfs dev` cluster, for the tests of the gateway, the CSI driver and applications."""

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, TypeVar

BIN = Path(os.environ["DFS_BIN"]).resolve()
MASTERS = ("master1", "master2", "master3")
SERVERS = ("cs1", "cs2", "cs3")
Result = TypeVar("Result")


class Failure(AssertionError):
    """A violation, or a step of a test that could not be completed."""


def run(*command: object, check: bool = True, timeout: float = 120, input: str | None = None, **options: Any) -> subprocess.CompletedProcess[str]:
    """Runs a command and captures its output. `options` go to `subprocess.Popen`."""
    words, pipe = [str(word) for word in command], subprocess.PIPE
    stdin = subprocess.DEVNULL if input is None else pipe
    process = subprocess.Popen(words, stdin=stdin, stdout=pipe, stderr=pipe, text=True, errors="replace", **options)
    try:
        output, errors = process.communicate(input, timeout)
    except subprocess.TimeoutExpired:
        # No wait follows, because a process that is blocked in FUSE may outlive SIGKILL.
        process.kill()
        raise Failure(f"`{' '.join(words)}` did not end within {timeout} s") from None
    if check and process.returncode != 0:
        raise Failure(f"`{' '.join(words)}` exited with {process.returncode}:\n{output[-2000:]}\n{errors[-2000:]}")
    return subprocess.CompletedProcess(words, process.returncode, output, errors)


def until(what: str, check: Callable[[], Result], seconds: float = 30, patient: bool = False) -> Result:
    """Polls `check` and returns its first true result.

    With `patient`, a `Failure` counts as false, and long pauses leave the processor to the work that an expensive check waits for.
    """
    deadline = time.monotonic() + seconds
    while True:
        began, reason = time.monotonic(), ""
        try:
            if result := check():
                return result
        except Failure as failure:
            if not patient:
                raise
            reason = f"\n{failure}"
        if time.monotonic() > deadline:
            raise Failure(f"not within {seconds} s: {what}{reason}")
        time.sleep(min(0.1 + 5 * (time.monotonic() - began), 3) if patient else 0.05)


def new_directory(prefix: str) -> Path:
    """Creates a directory on a real disk, which every user can enter."""
    directory = Path(tempfile.mkdtemp(prefix=prefix, dir=os.environ.get("TMPDIR", "/var/tmp")))
    directory.chmod(0o755)
    return directory


def tails(files: Iterable[Path]) -> str:
    """Returns the end of each log, for the message of a failed test."""
    return "\n".join(f"== {file}\n{file.read_text(errors='replace')[-2000:]}" for file in files if file.exists())


class DevCluster:
    """The cluster in `dir`/cluster. Its commands see no other cluster's settings."""

    timeout_s = 120

    def __init__(self, directory: Path) -> None:
        self.dir, self.master = directory, ""
        self._credential: tuple[object, ...] = ()
        self.env = {name: value for name, value in os.environ.items() if name not in ("DFS_MASTER", "DFS_CREDENTIAL")}
        self.env["DFS_STATE_DIR"] = str(directory / "state")

    def up(self, *options: object) -> None:
        self.dev("up", *options)
        self.master = self.dev("addr").strip()

    def name_admin_credential(self) -> None:
        """Passes the credential to each later command, which otherwise finds it only through a running master."""
        self._credential = ("--credential", self.dir / "cluster/admin.credential")

    def dev(self, command: str, *arguments: object, check: bool = True) -> str:
        words = (BIN / "dfs", "dev", command, "--dir", self.dir / "cluster", *arguments)
        return run(*words, check=check, timeout=self.timeout_s, env=self.env).stdout

    def dfs(self, *arguments: object, **options: Any) -> subprocess.CompletedProcess[str]:
        options.setdefault("timeout", self.timeout_s)
        return run(BIN / "dfs", "--master", self.master, *self._credential, *arguments, env=self.env, **options)

    def report(self, *arguments: object) -> Any:
        return json.loads(self.dfs("--json", *arguments).stdout)
