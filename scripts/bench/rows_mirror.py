"""Copies a directory from one client of a cluster to another: with a snapshot and `dfs mirror run`, or on a peer with rsync."""

import os
import shutil
import time
from pathlib import Path

from harness import MIB, Row, for_each, run, sync_directory, system, team
from inputs import Inputs, check_copy, list_tree

CHANGES = 10


def fill(local: Path, name: str) -> None:
    """Copies the source to the cluster, with several threads."""
    top, paths = team() / name, list_tree(local)
    top.mkdir()
    for path in paths:
        if (local / path).is_dir():
            (top / path).mkdir()
    for_each(lambda path: (local / path).is_dir() or shutil.copy(local / path, top / path, follow_symlinks=False), paths)
    if name.endswith("large"):
        run("sync", *(top / path for path in paths))
    sync_directory(top)


def change(local: Path, name: str) -> None:
    """Makes two each of a removal, a rename, a new file, a new mode and an append."""
    files = [team() / name / path for path in list_tree(local) if path.suffix == ".h"]
    for number in range(CHANGES):
        path = files[number * len(files) // CHANGES]
        match number % 5:
            case 0:
                path.unlink()
            case 1:
                path.rename(path.with_suffix(".renamed"))
            case 2:
                path.with_suffix(".new").write_text("new\n")
            case 3:
                path.chmod(0o600)
            case _:
                with path.open("a") as file:
                    file.write("more\n")
    sync_directory(team())


def mirror(name: str, *rsync_options: str) -> None:
    if system() == "dfs":
        dfs, credential = Path(os.environ["DFS_BIN"]) / "dfs", os.environ["CLIENT_CREDENTIAL"]
        source = f"{os.environ['DFS_MASTER']}:/{team().name}/{name}"
        run(dfs, "snapshot", "create", team() / name, f"s{time.monotonic_ns()}")
        run(dfs, "mirror", "run", source, f"{source}.copy", "--credential", credential, "--source-credential", credential)
    else:
        run("rsync", "-aHAX", "--delete", *rsync_options, f"{team() / name}/", team(1) / f"{name}.copy")
        sync_directory(team(1))


def rows(inputs: Inputs) -> dict[str, Row]:
    def check(name: str) -> None:
        # On MooseFS, rsync's copy of a changed file can get another modification time.
        check_copy(team() / name, team() / f"{name}.copy", with_mtime=system() != "moosefs")

    tree, large = "mirror-tree", "mirror-large"
    return {
        "first": Row(
            f"first copy of {inputs.entries:,} entries", 0, lambda: mirror(tree), lambda _: check(tree), lambda: fill(inputs.tree, tree),
            is_cold=True, stores=True,
        ),
        "changes": Row(
            f"{CHANGES} changes among them", 0, lambda: mirror(tree), lambda _: check(tree), lambda: change(inputs.tree, tree),
            needs=("first",), is_cold=True, stores=True,
        ),
        "large": Row(
            f"first copy of {inputs.describe(inputs.large)}", 0, lambda: mirror(large, "--fsync"),
            lambda _: check_copy(inputs.large[0].parent, team() / f"{large}.copy"), lambda: fill(inputs.large[0].parent, large),
            is_cold=True, stores=True, mib=4 * len(inputs.large) * inputs.large_bytes // MIB,
        ),
    }
