"""Runs programs and waits for conditions, each with a deadline."""

import contextlib
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

# Only a hang reaches this limit, even on a busy machine.
TIMEOUT_S = 300
USER = "nobody"
AS_USER = ("setpriv", f"--reuid={USER}", "--regid=nogroup", "--clear-groups", "--reset-env")
BIN = Path(os.environ["DFS_BIN"])
_STARTED = time.monotonic()


class Failure(Exception):
    """A violation, or a step of the test that could not be completed."""


def elapsed_s() -> float:
    return time.monotonic() - _STARTED


def say(text: str) -> None:
    print(f"{time.strftime('%T', time.gmtime())} {elapsed_s():5.0f} s  {text}")


def run(*command: object, stdin: str = "") -> str:
    """Returns the output of a command, which must succeed."""
    words = [str(word) for word in command]
    pipe = subprocess.PIPE
    process = subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=pipe, text=True, errors="replace")
    try:
        output, errors = process.communicate(stdin, TIMEOUT_S)
    except subprocess.TimeoutExpired:
        # No wait follows, because a process that is blocked in FUSE may outlive SIGKILL.
        process.kill()
        raise Failure(f"`{' '.join(words)}` did not end within {TIMEOUT_S} s") from None
    if process.returncode != 0:
        raise Failure(f"`{' '.join(words)}` exited with {process.returncode}:\n{output[-2000:]}{errors[-2000:]}")
    return output


def until(what: str, check: Callable[[], object]) -> None:
    """Polls until `check` returns a true value. A `Failure` counts as false, and is reported at the deadline."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        began, reason = time.monotonic(), ""
        try:
            if check():
                return
        except Failure as failure:
            reason = f"\n{failure}"
        if time.monotonic() > deadline:
            raise Failure(f"waited {TIMEOUT_S} s for {what}{reason}")
        # An expensive check must leave the processor to the work that it waits for.
        time.sleep(min(0.1 + 5 * (time.monotonic() - began), 3))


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
