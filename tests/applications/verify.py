"""The oracle: copies the data out of each replica in turn, and lets `diff` and the applications judge the copies."""

import itertools
import shutil
from collections.abc import Iterator
from pathlib import Path

from application import payload
from cluster import CLIENT, Cluster
from commands import run, say
from dev_cluster import SERVERS, Failure
from workload import APPLICATIONS, Ledger

LIVE = "live"


def verify(cluster: Cluster, scratch: Path, trees: dict[str, Ledger], servers_at_once: int = 1) -> None:
    """Checks each tree, which is `LIVE` or a snapshot, against its ledger. The applications must be stopped."""
    # Reading an open chunk could start a recovery, and overwrite the replicas that are yet to be read.
    cluster.wait_for_finalization()
    cluster.wait_for_repair()
    copies = scratch / "copies"
    for servers in _serve_in_turn(cluster, servers_at_once):
        say(f"reading {', '.join(trees)} from {servers}")
        for tree in trees:
            source = cluster.home if tree == LIVE else cluster.home / ".snapshots" / tree
            (copies / tree).mkdir(parents=True, exist_ok=True)
            with cluster.losses_readable():
                run("cp", "--recursive", "--preserve=ownership", "--sparse=always", source, copies / tree / servers)
    problems = [problem for tree, ledger in trees.items() for problem in _judge(sorted((copies / tree).iterdir()), scratch, ledger)]
    # The repair of a conflict would hide a stale replica from the copies.
    problems += [f"dfs found replicas that differ: {conflict}" for conflict in cluster.report("conflict", "list")]
    if problems:
        raise Failure("\n".join(problems))
    shutil.rmtree(copies)
    cluster.wait_for_repair()
    say("verified commits: " + ", ".join(f"{name} {len(numbers)}" for name, numbers in trees[LIVE].items()))


def _serve_in_turn(cluster: Cluster, count: int) -> Iterator[str]:
    """Yields the name of each set of `count` servers while a new mount, with nothing cached, can reach only those.

    The last turn is that of the disk cache, which has data of earlier rounds. It also warms the cache for the next round.
    """
    with cluster.without_cache():
        for servers in itertools.combinations(SERVERS, count):
            cluster.stop(CLIENT)
            with cluster.only_reachable(servers):
                cluster.start(CLIENT)
                yield "+".join(servers)
    yield "disk-cache"


def _judge(copies: list[Path], scratch: Path, ledger: Ledger) -> Iterator[str]:
    """Yields the problems of one tree. A copy that equals the first in every byte shares its verdict."""
    first, *others = copies
    yield from _check(first, scratch, ledger)
    for copy in others:
        try:
            run("diff", "--recursive", "--brief", first, copy)
        except Failure as difference:
            yield f"the replicas differ: {difference}"
            yield from _check(copy, scratch, ledger)


def _check(copy: Path, scratch: Path, ledger: Ledger) -> Iterator[str]:
    # Recovery changes the files, and the copy is evidence.
    recovered = scratch / "recovered"
    run("cp", "--archive", copy, recovered)
    for kind in APPLICATIONS:
        try:
            found = kind(recovered, scratch).check()
        except (Failure, OSError) as failure:
            yield f"{kind.name} rejects {copy}: {failure}"
            continue
        if lost := [number for number in ledger[kind.name] if found.get(number) != payload(number)]:
            yield f"{kind.name} in {copy}: {len(lost)} acknowledged commits are missing or wrong, beginning with {lost[:10]}"
    shutil.rmtree(recovered)
