"""Everyday work on a mount. Each row writes to the subdirectory that has its name."""

import os
import random
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from harness import Row, require, run, sync_directory, system, team
from inputs import Inputs, check_copy

RECORD_BYTES = 200
REMOVED = ("untar", "clone", "write")


def keeps_mtimes() -> bool:
    """SeaweedFS's mount loses the modification times that tar and rsync set."""
    return system() != "seaweedfs"


def storing(title: str, operations: int, action: Callable[[], object], check: Callable[[], None], **options: Any) -> Row:
    def drained() -> None:
        action()
        # Drains the queue of a client that defers changes.
        sync_directory(team())

    return Row(title, operations, drained, lambda _: check(), stores=True, **options)


def rows(inputs: Inputs) -> dict[str, Row]:
    rng, entries, count = random.Random(inputs.seed), inputs.entries, len(inputs.files)
    records = [(number, rng.randbytes(RECORD_BYTES)) for number in range(inputs.commits)]
    shuffled = rng.sample(inputs.files, count)
    contents: dict[str, bytes] = {}

    def untar() -> None:
        (team() / "untar").mkdir()
        run("tar", "-C", team() / "untar", "-xf", inputs.archive)

    def check_clone() -> None:
        check_copy(inputs.tree, team() / "clone")
        git = ("git", "-C", team() / "clone")
        run(*git, "fsck", "--full", "--strict")
        require(run(*git, "rev-parse", "HEAD") == run("git", "-C", inputs.repository, "rev-parse", "HEAD"), "the clone has another HEAD")
        require(not run(*git, "diff", "--cached", "--name-only"), "the clone's index differs from its HEAD")

    def write() -> None:
        top = team() / "write"
        top.mkdir()
        for name, data in contents.items():
            with (top / name).open("xb", buffering=0) as file:
                file.write(data)

    def read() -> dict[str, bytes]:
        top, found = team() / "write", {}
        for path in shuffled:
            with (top / path.name).open("rb", buffering=0) as file:
                found[path.name] = file.readall()
        return found

    return {
        "untar": storing(f"untar {entries:,} entries", entries, untar, lambda: check_copy(inputs.tree, team() / "untar", with_mtime=keeps_mtimes())),
        "rsync": storing(
            "`rsync -a` of them", entries, lambda: run("rsync", "-a", f"{inputs.tree}/", team() / "rsync"),
            lambda: check_copy(inputs.tree, team() / "rsync", with_mtime=keeps_mtimes()),
        ),
        # With a URL, git transfers a pack as it does from a server.
        "clone": storing(
            "`git clone` of them", entries, lambda: run("git", "clone", "--quiet", inputs.repository.as_uri(), team() / "clone"), check_clone
        ),
        "write": storing(
            f"write {inputs.describe(inputs.files)}", count, write, lambda: check_copy(inputs.files[0].parent, team() / "write"),
            prepare=lambda: contents.update((path.name, path.read_bytes()) for path in inputs.files),
        ),
        "sqlite": storing(
            f"{len(records):,} SQLite commits", len(records), lambda: commit(team() / "sqlite", records),
            lambda: check_records(team() / "sqlite", records),
        ),
        "status": Row(
            "`git status`, cold", entries, lambda: run("git", "-C", team() / "clone", "status", "--porcelain", "--branch"),
            lambda output: require(output == "## main...origin/main\n", f"git status printed {output!r}"), needs=("clone",), is_cold=True,
        ),
        "read": Row(
            f"read {count:,} files, cold and shuffled", count, read,
            lambda found: require(found == contents, "the files differ from what was written"), needs=("write",), is_cold=True,
        ),
        "rm": storing(
            "`rm -rf` of three trees", 2 * entries + count, lambda: run("rm", "-rf", *(team() / name for name in REMOVED)),
            lambda: require(not set(os.listdir(team())) & set(REMOVED), "a removed tree still exists"), needs=REMOVED, is_cold=True,
        ),
    }


def commit(directory: Path, records: list[tuple[int, bytes]]) -> None:
    directory.mkdir()
    with closing(sqlite3.connect(directory / "rows.db", isolation_level=None)) as database:
        database.execute("PRAGMA synchronous = FULL")
        for record in records:
            database.execute("BEGIN")
            database.execute("CREATE TABLE IF NOT EXISTS items (number INTEGER PRIMARY KEY, data BLOB)")
            database.execute("INSERT INTO items VALUES (?, ?)", record)
            database.execute("COMMIT")


def check_records(directory: Path, records: list[tuple[int, bytes]]) -> None:
    with closing(sqlite3.connect(directory / "rows.db")) as database:
        verdict = database.execute("PRAGMA integrity_check").fetchall()
        require(verdict == [("ok",)], f"SQLite's integrity check reports {verdict}")
        require(database.execute("SELECT * FROM items ORDER BY number").fetchall() == records, "the database has other rows")
