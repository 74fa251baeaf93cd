"""Defines the everyday workloads, and the check of each one's result."""

import os
import random
import sqlite3
import stat
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from everyday_inputs import PACKAGE, WHEEL, Counts, package_sources, run

FILE_BYTES = 20_000
ROW_BYTES = 200
TREES = ("untar", "rsync", "clone", "write")
# Longer than every metadata lease and attribute cache of the measured systems.
REIMPORT_PAUSE_S = 11
CHECK_THREADS = 8
# A default ACL and a setgid directory decide these bits of a new entry.
INHERITED_BITS = stat.S_ISGID | stat.S_IWGRP
T = TypeVar("T")


@dataclass(frozen=True)
class Workload:
    title: str
    operations: int
    # What one operation is.
    unit: str
    action: Callable[[], object]
    check: Callable[[], None]
    # The workloads whose results it uses.
    needs: tuple[str, ...] = ()
    # Whether its result is stored, and so must be checked through a new mount.
    writes: bool = True
    # If not 0, it starts after this idle time on the previous workload's mount, instead of on a new one.
    pause_s: int = 0


def require(condition: bool, failure: str) -> None:
    if not condition:
        sys.exit(f"wrong result: {failure}")


def for_each(function: Callable[[Path], T], paths: Iterable[Path]) -> list[T]:
    with ThreadPoolExecutor(CHECK_THREADS) as pool:
        return list(pool.map(function, paths))


def list_tree(top: Path) -> list[Path]:
    """Returns the relative paths of all entries outside .git."""
    found = []
    with os.scandir(top) as entries:
        for entry in entries:
            if entry.name != ".git":
                found.append(Path(entry.name))
                if entry.is_dir(follow_symlinks=False):
                    found += [entry.name / path for path in list_tree(Path(entry.path))]
    return sorted(found)


def describe(path: Path, with_mtime: bool) -> tuple[int, bytes, int]:
    """Returns an entry's mode, its contents or target, and a file's modification time."""
    status = path.lstat()
    mode = status.st_mode & ~INHERITED_BITS
    if stat.S_ISREG(mode):
        return mode, path.read_bytes(), int(status.st_mtime) if with_mtime else 0
    # The permissions of a symbolic link have no meaning, and MooseFS applies the default ACL to them.
    return (stat.S_IFLNK, os.readlink(bytes(path)), 0) if stat.S_ISLNK(mode) else (mode, b"", 0)


class Suite:
    """The workloads on one directory. Each writes to the subdirectory that has its name."""

    def __init__(self, inputs: Path, top: Path) -> None:
        self.inputs, self.top, self.counts = inputs, top, Counts.load(inputs)
        rng = random.Random(2)
        self.files = {top / "write" / f"file{n}": rng.randbytes(FILE_BYTES) for n in range(self.counts.files)}
        self.shuffled = rng.sample(list(self.files), len(self.files))
        self.rows = [(number, rng.randbytes(ROW_BYTES)) for number in range(self.counts.commits)]
        self.read_back: dict[Path, bytes] = {}
        self.import_output = ""
        self.status_output = ""
        self.site_packages = top / "pip"

    def workloads(self) -> dict[str, Workload]:
        """Returns the workloads in running order."""
        entries, files, modules = self.counts.entries, self.counts.files, self.counts.modules
        commits = self.counts.commits
        return {
            "untar": Workload("untar", entries, "entry", self.untar, lambda: self.check_tree("untar")),
            "rsync": Workload("`rsync -a`", entries, "entry", self.rsync, lambda: self.check_tree("rsync")),
            "clone": Workload("`git clone`", entries, "entry", self.clone, self.check_clone),
            "status": Workload(
                "`git status`, cold", entries, "entry", self.status, self.check_status, ("clone",), writes=False
            ),
            "write": Workload(f"Write {files:,} files of 20 kB", files, "file", self.write, self.check_written),
            "read": Workload(
                "Read them cold, shuffled", files, "file", self.read, self.check_read, ("write",), writes=False
            ),
            "sqlite": Workload(f"{commits:,} SQLite commits", commits, "commit", self.commit_rows, self.check_rows),
            "rm": Workload(
                "`rm -rf` of all four trees", 3 * entries + files, "entry", self.remove, self.check_removed, TREES
            ),
            "pip": Workload("`pip install`", modules, "module", self.install, self.check_installed),
            "import": Workload(
                "Python import, cold", modules, "module", self.import_package, self.check_import, ("pip",), writes=False
            ),
            "reimport": Workload(
                f"The same import {REIMPORT_PAUSE_S} s later",
                modules,
                "module",
                self.import_package,
                self.check_import,
                ("pip", "import"),
                writes=False,
                pause_s=REIMPORT_PAUSE_S,
            ),
        }

    def untar(self) -> None:
        (self.top / "untar").mkdir()
        run("tar", "-C", self.top / "untar", "-xf", self.inputs / "tree.tar")

    def rsync(self) -> None:
        run("rsync", "-a", f"{self.inputs}/tree/", self.top / "rsync")

    def clone(self) -> None:
        # With a URL, git transfers a pack as it does from a server.
        run("git", "clone", "--quiet", (self.inputs / "tree.git").as_uri(), self.top / "clone")

    def check_tree(self, name: str, with_mtime: bool = True) -> None:
        source, copy = self.inputs / "tree", self.top / name
        paths = list_tree(source)
        different = set(paths) ^ set(list_tree(copy))
        require(not different, f"{copy} lacks or adds {sorted(map(str, different))[:5]}")
        for path, found in zip(paths, for_each(lambda path: describe(copy / path, with_mtime), paths), strict=True):
            require(found == describe(source / path, with_mtime), f"{copy / path} differs from its source")

    def check_clone(self) -> None:
        self.check_tree("clone", with_mtime=False)
        git = ("git", "-C", self.top / "clone")
        run(*git, "fsck", "--full", "--strict")
        head = run("git", "-C", self.inputs / "tree.git", "rev-parse", "HEAD")
        require(run(*git, "rev-parse", "HEAD") == head, "the clone has another HEAD")
        require(not run(*git, "diff", "--cached", "--name-only"), "the clone's index differs from its HEAD")

    def status(self) -> None:
        self.status_output = run("git", "-C", self.top / "clone", "status", "--porcelain", "--branch")

    def check_status(self) -> None:
        require(self.status_output == "## main...origin/main\n", f"git status printed {self.status_output!r}")

    def write(self) -> None:
        (self.top / "write").mkdir()
        for path, data in self.files.items():
            with path.open("xb", buffering=0) as file:
                file.write(data)

    def check_written(self) -> None:
        require(set((self.top / "write").iterdir()) == set(self.files), "the written directory has other names")
        self.check_files(dict(zip(self.files, for_each(Path.read_bytes, self.files), strict=True)))

    def read(self) -> None:
        for path in self.shuffled:
            with path.open("rb", buffering=0) as file:
                self.read_back[path] = file.readall()

    def check_read(self) -> None:
        self.check_files(self.read_back)

    def check_files(self, found: dict[Path, bytes]) -> None:
        for path, data in self.files.items():
            require(found[path] == data, f"{path} differs from what was written")

    def commit_rows(self) -> None:
        (self.top / "sqlite").mkdir()
        with closing(sqlite3.connect(self.top / "sqlite/rows.db", isolation_level=None)) as database:
            database.execute("PRAGMA synchronous = FULL")
            for row in self.rows:
                database.execute("BEGIN")
                database.execute("CREATE TABLE IF NOT EXISTS items (number INTEGER PRIMARY KEY, data BLOB)")
                database.execute("INSERT INTO items VALUES (?, ?)", row)
                database.execute("COMMIT")

    def check_rows(self) -> None:
        with closing(sqlite3.connect(self.top / "sqlite/rows.db")) as database:
            verdict = database.execute("PRAGMA integrity_check").fetchall()
            require(verdict == [("ok",)], f"SQLite's integrity check reports {verdict}")
            rows = database.execute("SELECT * FROM items ORDER BY number").fetchall()
            require(rows == self.rows, "the database's rows differ from the committed ones")

    def remove(self) -> None:
        run("rm", "-rf", *(self.top / name for name in TREES))

    def check_removed(self) -> None:
        left = set(os.listdir(self.top)) & set(TREES)
        require(not left, f"{sorted(left)} still exist in {self.top}")

    def install(self) -> None:
        # With --target, pip would install in a local directory and copy the result.
        offline = ("--no-index", "--no-cache-dir", "--disable-pip-version-check")
        prefix = ("--prefix", self.top / "pip", "--ignore-installed")
        run(sys.executable, "-m", "pip", "install", *offline, *prefix, self.inputs / WHEEL)

    def check_installed(self) -> None:
        # The directory's name depends on the distribution.
        found = list((self.top / "pip").glob(f"**/*-packages/{PACKAGE}"))
        require(len(found) == 1, f"pip installed {PACKAGE} {len(found)} times")
        self.site_packages = found[0].parent
        sources = {self.site_packages / name: text for name, text in package_sources(self.counts.modules).items()}
        for (path, text), installed in zip(sources.items(), for_each(Path.read_text, sources), strict=True):
            require(installed == text, f"{path} differs from the wheel")
        compiled = len(list(found[0].glob("**/*.pyc")))
        require(compiled == len(sources), f"pip compiled {compiled} of {len(sources)} files")

    def import_package(self) -> None:
        program = f"import sys; sys.path.append(sys.argv[1]); import {PACKAGE}; print({PACKAGE}.TOTAL)"
        self.import_output = run(sys.executable, "-I", "-S", "-B", "-c", program, self.site_packages)

    def check_import(self) -> None:
        total = sum(range(self.counts.modules))
        require(self.import_output == f"{total}\n", f"the import printed {self.import_output!r} instead of {total}")
