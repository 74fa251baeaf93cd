"""Runs rounds of faults under real applications, and verifies each replica after every round."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random

import coding
from cluster import Cluster
from commands import USER, elapsed_s, run, say
from dev_cluster import Failure
from faults import Fault, Faults
from verify import LIVE, verify
from workload import Workload

# A longer run could fill the ext4 and XFS images.
MINUTES_MAX = 90


@dataclass
class Round:
    faults: list[Fault]
    starts_coded: bool


def plan(faults: Faults, random: Random, minutes: int) -> Iterator[Round]:
    """Yields two rounds that have each fault once, and then random rounds until the time is over."""
    transient = random.sample(faults.transient, len(faults.transient))
    # The power cut comes first, so that the applications also recover from it on dfs.
    yield Round([*transient[::2], faults.total_power_cut], starts_coded=False)
    yield Round([*transient[1::2], faults.shutdown_during_outage], starts_coded=True)
    while elapsed_s() < minutes * 60:
        transient = random.choices(faults.transient, k=random.randint(1, 8))
        yield Round([*transient, random.choice(faults.final)], starts_coded=random.random() < 0.3)


def test(cluster: Cluster, scratch: Path, random: Random, minutes: int) -> None:
    cluster.create()
    workload = Workload(cluster.home, scratch)
    workload.create()
    faults = Faults(cluster, workload, random)
    for number, current in enumerate(plan(faults, random, minutes), 1):
        say(f"round {number}")
        if current.starts_coded:
            coding.encode(cluster)
            verify(cluster, scratch, {LIVE: workload.ledger()}, coding.DATA_FRAGMENTS)
        hits = cluster.cache_hits()
        run("find", cluster.home, "-type", "f", "-size", "+1M", "-exec", "dd", "if={}", "iflag=nocache", "count=0", "status=none", ";")
        workload.start()
        if number > 1 and cluster.cache_hits() == hits:
            raise Failure("the applications started without a hit in the disk cache")
        # Only now, because the applications must recover from a power cut without an operator.
        cluster.dfs("damaged", "--acknowledge", check=False)
        if current.starts_coded:
            coding.decode(cluster)
        for fault in current.faults:
            faults.inject(fault)
        verify(cluster, scratch, {LIVE: workload.ledger(), **faults.snapshots})
        # A chunk that a snapshot shares could not be coded, and a long run needs the space.
        for name in faults.snapshots:
            cluster.dfs("snapshot", "remove", cluster.home, name)
        faults.snapshots.clear()
        cluster.dfs("trash", "purge", cluster.home, "--yes")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/test-applications.sh", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="determines the faults and their order (default: 1)")
    parser.add_argument("--minutes", type=int, default=0, help="begin further rounds for this long")
    options = parser.parse_args()
    if options.minutes > MINUTES_MAX:
        parser.error(f"--minutes is at most {MINUTES_MAX}; make several runs with different seeds")
    if os.getppid() != 1:
        parser.error("run that script, which provides the namespaces")
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    os.umask(0o022)
    work = Path(tempfile.mkdtemp(prefix="dfs-applications.", dir=os.environ.get("TMPDIR", "/var/tmp")))
    work.chmod(0o755)
    # The applications' user may have no access to the current directory.
    os.chdir(work)
    scratch = work / "scratch"
    run("install", "--directory", "--owner", USER, scratch)
    say(f"seed {options.seed}, in {work}")
    cluster = Cluster(work)
    try:
        test(cluster, scratch, Random(options.seed), options.minutes)
    except Failure as failure:
        print(run("tail", "--lines=10", *sorted(work.glob("cluster/log/*.log")), *scratch.glob("*.log")))
        sys.exit(f"{failure}\nFAILED with seed {options.seed}; the logs, disks and copies are in {work}")
    finally:
        cluster.destroy()
    shutil.rmtree(work)
    say("passed")


if __name__ == "__main__":
    main()
