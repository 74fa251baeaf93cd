"""Generates the inputs of bench.sh on a local disk, and compares copies with them. All depends only on the seed and the scale."""

import os
import random
import stat
from pathlib import Path

from harness import KIB, MIB, for_each, require, run

LARGE_OBJECTS = 4
# A default ACL and a setgid directory decide these bits of a new entry.
INHERITED_BITS = stat.S_ISGID | stat.S_IWGRP


class Inputs:
    def __init__(self, directory: Path, seed: int, percent: int) -> None:
        rng = random.Random(seed)

        def around(count: int, least: int = 2) -> int:
            return max(round(count * rng.uniform(0.8, 1.2) * percent / 100), least)

        self.directory, self.seed = directory, seed
        self.tree, self.archive, self.repository = directory / "tree", directory / "tree.tar", directory / "tree.git"
        self.entries, self.commits, self.overwrites = around(200, 30), around(30), around(100)
        self.mib, self.reads_128k, self.reads_4k = around(256, 32), around(400), around(800)
        self.file_bytes, self.object_bytes = rng.randint(10_000, 30_000), rng.randint(2_000, 8_000)
        self.large_bytes = around(32 * MIB, 9 * MIB)
        self.files = [directory / f"files/file{number}" for number in range(around(200))]
        self.small = [directory / f"small/object{number}" for number in range(around(300))]
        self.large = [directory / f"large/object{number}" for number in range(LARGE_OBJECTS)]

    def describe(self, paths: list[Path]) -> str:
        if paths is self.large:
            return f"{len(paths)} files of {self.large_bytes / MIB:.0f} MiB"
        return f"{len(paths):,} files of {(self.file_bytes if paths is self.files else self.object_bytes) / 1000:.0f} kB"

    def generate(self) -> None:
        rng = random.Random(self.seed)
        self.directory.mkdir()
        make_tree(self.tree, self.entries, rng)
        run("tar", "--sort=name", "-C", self.tree, "-cf", self.archive, ".")
        git = ("git", f"--git-dir={self.repository}", "-c", "user.name=bench", "-c", "user.email=bench@example.org")
        run(*git, "init", "--bare", "--initial-branch=main")
        run(*git, f"--work-tree={self.tree}", "add", "--all")
        run(*git, f"--work-tree={self.tree}", "commit", "--message=Add the tree")
        run(*git, "repack", "-ad")
        for paths, size in ((self.files, self.file_bytes), (self.small, self.object_bytes), (self.large, self.large_bytes)):
            paths[0].parent.mkdir()
            for path in paths:
                with path.open("wb") as file:
                    file.writelines(rng.randbytes(min(MIB, size - offset)) for offset in range(0, size, MIB))
        # git refuses to clone another user's repository.
        run("chown", "-R", "nobody", self.directory)


def make_tree(top: Path, entries: int, rng: random.Random) -> None:
    """Makes a tree like a source checkout: 7% directories, 1% symbolic links, and files with a median of 5 kB."""
    directories = [top]
    top.mkdir()
    for number in range(entries * 7 // 100):
        directories.append(rng.choice(directories) / f"dir{number}")
        directories[-1].mkdir()
    links = entries // 100
    files = []
    for number in range(entries - (len(directories) - 1) - links):
        # Each directory gets a file, because git does not store empty ones.
        parent = directories[number] if number < len(directories) else rng.choice(directories)
        size = min(int(rng.lognormvariate(8.5, 1.3)), 512 * KIB)
        files.append(parent / f"file{number}.h")
        files[-1].write_text(rng.randbytes(size // 2).hex("\n", 40))
        files[-1].chmod(0o755 if number % 20 == 0 else 0o644)
    for target in rng.sample(files, links):
        target.with_suffix(".link").symlink_to(target.name)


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


def check_copy(source: Path, copy: Path, with_mtime: bool = False) -> None:
    def check(path: Path) -> None:
        found, wanted = describe(copy / path, with_mtime), describe(source / path, with_mtime)
        for what, ours, theirs in zip(("mode", "contents", "modification time"), found, wanted, strict=True):
            require(ours == theirs, f"{copy / path} differs from its source in its {what}")

    paths = list_tree(source)
    different = set(paths) ^ set(list_tree(copy))
    require(not different, f"{copy} lacks or adds {sorted(map(str, different))[:5]}")
    for_each(check, paths)
