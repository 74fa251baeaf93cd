"""Runs programs and waits for conditions, each with a deadline."""

import contextlib
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import dev_cluster
from dev_cluster import Failure

# Only a hang reaches this limit, even on a busy machine.
TIMEOUT_S = 300
USER = "nobody"
AS_USER = ("setpriv", f"--reuid={USER}", "--regid=nogroup", "--clear-groups", "--reset-env")
_STARTED = time.monotonic()


def elapsed_s() -> float:
    return time.monotonic() - _STARTED


def say(text: str) -> None:
    print(f"{time.strftime('%T', time.gmtime())} {elapsed_s():5.0f} s  {text}")


def run(*command: object, stdin: str = "") -> str:
    """Returns the output of a command, which must succeed."""
    return dev_cluster.run(*command, timeout=TIMEOUT_S, input=stdin).stdout


def until(what: str, check: Callable[[], object]) -> None:
    """Polls until `check` returns a true value. A `Failure` counts as false, and is reported at the deadline."""
    dev_cluster.until(what, check, TIMEOUT_S, patient=True)


class SqlShell:
    """One database connection through psql or sqlite3, which must be told to exit at the first error."""

    def __init__(self, *command: str | Path) -> None:
        pipe = subprocess.PIPE
        self._process = subprocess.Popen([*AS_USER, *command], stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True)

    def execute(self, statements: str) -> None:
        """Returns once the database has acknowledged all statements."""
        assert self._process.stdin and self._process.stdout
        with contextlib.suppress(BrokenPipeError):
            print(f"{statements}\nselect 'acknowledged';", file=self._process.stdin, flush=True)
        output = ""
        for line in self._process.stdout:
            if line == "acknowledged\n":
                return
            output += line
        raise Failure(f"the SQL shell exited with {self._process.wait()}: {output}")

    def close(self) -> None:
        with contextlib.suppress(BrokenPipeError):
            self._process.communicate(timeout=TIMEOUT_S)
