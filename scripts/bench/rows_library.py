"""Writes and reads files without a mount: with dfs-client/examples/timed_io.rs, or the same calls in timed_io_cephfs.c."""

import os
from pathlib import Path

from harness import MIB, Row, Seconds, run, team
from inputs import Inputs, check_copy


def timed_io(mode: str, name: str, files: list[Path]) -> Seconds:
    """Each call is a new client. It compares what it reads with the local files."""
    return Seconds(run(*os.environ["LIBRARY_COMMAND"].splitlines(), mode, f"/{team().name}/{name}", *files))


def rows(inputs: Inputs) -> dict[str, Row]:
    def pair(size: str, files: list[Path], mode: str, operations: int, mib: int) -> dict[str, Row]:
        name, what = f"library-{size}", inputs.describe(files)
        return {
            f"write-{size}": Row(
                f"write {what}", operations, lambda: timed_io(mode, name, files), lambda _: check_copy(files[0].parent, team() / name),
                stores=True, mib=3 * mib,
            ),
            f"read-{size}": Row(f"read {what}", operations, lambda: timed_io("read", name, files), needs=(f"write-{size}",)),
        }

    mib = len(inputs.large) * inputs.large_bytes // MIB
    return pair("small", inputs.files, "write", len(inputs.files), 0) | pair("large", inputs.large, "write-sync", 0, mib)
