"""Converts the applications' large files to 2+1 stripes and back."""

import os
from functools import partial
from typing import Any

from cluster import Cluster
from commands import run, say, until
from dev_cluster import SERVERS

DATA_FRAGMENTS = 2
# dfs does not code a chunk with less data.
CODED_BYTES_MIN = 4 << 20


def encode(cluster: Cluster) -> None:
    """Returns once each large file has a chunk that exists only as fragments. The applications must be stopped."""
    # A power cut can leave a large temporary file without data.
    files = [file for file in _large_files(cluster) if os.stat(file).st_blocks * 512 >= CODED_BYTES_MIN]
    assert len(files) >= 5, f"three databases and two images have ballast, but only these files are large: {files}"
    say(f"erasure coding of {len(files)} files")
    for file in files:
        # One parity fragment allows a goal of at most 2.
        cluster.dfs("goal", "set", file, 2, "--cold", f"{DATA_FRAGMENTS}+1", "--cold-after", 0)

    def is_coded(file: str) -> bool:
        return any(chunk.get("stripe") and not chunk["members"] for chunk in _chunks(cluster, file))

    for file in files:
        until(f"{file} to be coded", partial(is_coded, file))


def decode(cluster: Cluster) -> None:
    """Returns once every chunk has a replica on each server again. The applications may be running."""

    def is_replicated() -> bool:
        chunks = (chunk for file in _large_files(cluster) for chunk in _chunks(cluster, file))
        return all(not chunk.get("stripe") and len(chunk["members"]) == len(SERVERS) for chunk in chunks)

    def convert() -> bool:
        # Repeated, because PostgreSQL renames its WAL segments meanwhile.
        for file in _large_files(cluster):
            cluster.dfs("goal", "set", file, "cluster", "--cold", "off")
        return is_replicated()

    say("conversion back to replicas")
    until("coded chunks to return to replicas", convert)


def _large_files(cluster: Cluster) -> list[str]:
    return run("find", cluster.home, "-ignore_readdir_race", "-type", "f", "-size", f"+{CODED_BYTES_MIN - 1}c").splitlines()


def _chunks(cluster: Cluster, file: str) -> Any:
    return cluster.report("file", "show", file)["chunks"]
