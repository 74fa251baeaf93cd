"""A git repository that is repacked regularly."""

from application import Application, Commits, parse_rows, payload
from commands import AS_USER, run

FILES = 10
COMMITS_PER_REPACK = 20
SETTINGS = {
    "user.name": "dfs",
    "user.email": "dfs@localhost",
    "core.fsync": "all",
    # git never syncs reflogs, so a power cut may damage them on any filesystem.
    "core.logAllRefUpdates": "false",
    "maintenance.auto": "false",
}


class Git(Application):
    name = "git"

    def create(self) -> None:
        self._git("init", "--template=")
        for key, value in SETTINGS.items():
            self._git("config", key, value)

    def start(self) -> None:
        run(*AS_USER, "find", self.directory / ".git", "-name", "*.lock", "-delete")

    def commit(self, number: int) -> None:
        if number % COMMITS_PER_REPACK == 0:
            self._git("repack", "-adn")
        file = self.directory / f"file{number % FILES}"
        run(*AS_USER, "tee", file, stdin=payload(number))
        self._git("add", file)
        self._git("commit", "--message", f"{number}|{payload(number)}")
        # git does not sync the rename that moves the branch.
        run(*AS_USER, "sync", self.directory / ".git/refs/heads")

    def stop(self) -> None:
        """Does nothing, because no process outlives a commit."""

    def check(self) -> Commits:
        self._git("fsck", "--full", "--strict")
        return parse_rows(self._git("log", "--format=%s"))

    def _git(self, *arguments: object) -> str:
        return run(*AS_USER, "git", "-C", self.directory, *arguments)
