"""Runs all applications at once, and keeps the ledger of their acknowledged commits in this process's memory."""

import itertools
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from application import Application
from commands import AS_USER, TIMEOUT_S, run, until
from dev_cluster import Failure
from git import Git
from images import Ext4, Xfs
from postgres import COMMITS_PER_CHECKPOINT, Postgres
from sqlite import SqliteJournal, SqliteWal

APPLICATIONS: tuple[type[Application], ...] = (Postgres, SqliteJournal, SqliteWal, Git, Ext4, Xfs)
# Writers pause between commits to save CPU time, except for a burst around each fault.
PAUSE_S = 2
# Includes a whole checkpoint, although the first commit may already have begun.
BURST_COMMITS = COMMITS_PER_CHECKPOINT + 1

# The numbers of the acknowledged commits, by application.
Ledger = dict[str, list[int]]


class Writer:
    """A thread that starts one application, and commits until it is told to end or meets an error."""

    def __init__(self, application: Application) -> None:
        self.application = application
        self.acknowledged: list[int] = []
        self.error: Exception | None = None
        # The number of a failed commit is not reused, because that commit may have taken effect.
        self._numbers = itertools.count(1)
        self._ending = False
        self._burst_end = 0
        self._wake = threading.Event()

    def start(self) -> None:
        self.error = None
        self._ending = False
        self._thread = threading.Thread(target=self._write, daemon=True)
        self._thread.start()

    def begin_burst(self) -> None:
        self._burst_end = len(self.acknowledged) + BURST_COMMITS
        self._wake.set()

    def is_burst_over(self) -> bool:
        return self.error is not None or len(self.acknowledged) >= self._burst_end

    def end(self) -> None:
        self._ending = True
        self._wake.set()
        self._thread.join(TIMEOUT_S)
        if self._thread.is_alive():
            raise Failure(f"a commit of {self.application.name} did not end within {TIMEOUT_S} s")

    def _write(self) -> None:
        try:
            self.application.start()
            while not self._ending:
                number = next(self._numbers)
                self.application.commit(number)
                self.acknowledged.append(number)
                if self.is_burst_over():
                    self._wake.wait(PAUSE_S)
                self._wake.clear()
        except Exception as error:  # noqa: BLE001 - the main thread reports it.
            self.error = error


class Workload:
    """An application may see an error only when its own client has died."""

    def __init__(self, home: Path, scratch: Path) -> None:
        self._home = home
        self._writers = [Writer(kind(home, scratch)) for kind in APPLICATIONS]

    def create(self) -> None:
        for writer in self._writers:
            run(*AS_USER, "mkdir", writer.application.directory)
            writer.application.create()
        # The power cut of the first round may come before anything else has synced these files.
        run("sync", "--file-system", self._home)

    def start(self) -> None:
        for writer in self._writers:
            writer.start()
        self.wait_for_commits()

    def begin_burst(self) -> None:
        for writer in self._writers:
            writer.begin_burst()

    def wait_for_commits(self) -> None:
        """Waits until each application has made a few more commits, and PostgreSQL a checkpoint."""
        self.begin_burst()
        for writer in self._writers:
            until(f"commits of {writer.application.name}", writer.is_burst_over)
            self._raise_errors()

    def stop(self) -> None:
        for writer in self._writers:
            writer.end()
        self._raise_errors()
        for writer in self._writers:
            writer.application.stop()

    @contextmanager
    def crashing(self) -> Iterator[None]:
        """Wraps a fault that kills the client, and then ends the applications."""
        self._raise_errors()
        yield
        for writer in self._writers:
            writer.end()
            writer.application.abort()

    def ledger(self) -> Ledger:
        return {writer.application.name: list(writer.acknowledged) for writer in self._writers}

    def _raise_errors(self) -> None:
        if errors := [f"{writer.application.name} failed: {writer.error}" for writer in self._writers if writer.error]:
            raise Failure("\n".join(errors))
