"""What the test needs from an application."""

import hashlib
from abc import ABC, abstractmethod
from pathlib import Path

# The contents of commits, by their numbers.
Commits = dict[int, str]
# Initial data, which makes a file large enough for erasure coding.
BALLAST_BYTES = 4_500_000


def payload(number: int) -> str:
    """Returns the contents of a commit. They vary from a few bytes to more than a 4 KiB block."""
    return hashlib.shake_128(str(number).encode()).hexdigest(8 + number * 397 % 3000)


def parse_rows(output: str) -> Commits:
    """Parses lines of the form NUMBER|CONTENTS."""
    return {int(number): contents for number, contents in (line.split("|") for line in output.split())}


class Application(ABC):
    """An application with its data in `directory`. Its logs, sockets and mount points are in `scratch`, outside dfs."""

    name: str

    def __init__(self, home: Path, scratch: Path) -> None:
        self.directory = home / self.name
        self.scratch = scratch

    @abstractmethod
    def create(self) -> None:
        """Creates the initial data in the empty directory."""

    @abstractmethod
    def start(self) -> None:
        """Starts the application, which recovers if it had crashed."""

    @abstractmethod
    def commit(self, number: int) -> None:
        """Stores `payload(number)`, and returns once the application calls it durable."""

    @abstractmethod
    def stop(self) -> None:
        """Shuts the application down cleanly."""

    def abort(self) -> None:
        """Ends the application after its mount has died."""
        self.stop()

    @abstractmethod
    def check(self) -> Commits:
        """Recovers the data, runs the application's own checker on it, and returns the commits that it holds."""
