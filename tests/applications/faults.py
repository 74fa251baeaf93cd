"""The faults. Each begins with running applications, and ends with all dfs processes running again."""

import time
from collections.abc import Callable
from random import Random

from cluster import CLIENT, MEMBERS, Cluster
from commands import run, say
from dev_cluster import BIN, MASTERS, SERVERS, Failure
from workload import Ledger, Workload

Fault = Callable[[], None]


class Faults:
    def __init__(self, cluster: Cluster, workload: Workload, random: Random) -> None:
        self._cluster = cluster
        self._workload = workload
        self._random = random
        # The commits that each snapshot must hold, by its name.
        self.snapshots: dict[str, Ledger] = {}
        # The applications are running after these.
        self.transient: list[Fault] = [
            self.rolling_restart,
            self.server_kill,
            self.server_power_cut,
            self.leader_kill,
            self.leader_power_cut,
            self.client_restart,
            self.client_kill,
            self.snapshot,
        ]
        # These leave the applications stopped, so that no later write can hide a stale block from the verification.
        self.final: list[Fault] = [self.shutdown_during_outage, self.total_power_cut]

    def inject(self, fault: Fault) -> None:
        # The fault should meet commits in flight.
        self._workload.begin_burst()
        time.sleep(self._random.uniform(0, 0.2))
        say(fault.__name__.replace("_", " "))
        fault()
        self._cluster.wait_for_repair()

    def rolling_restart(self) -> None:
        for member in self._random.sample(MASTERS, len(MASTERS)):
            self._cluster.stop(member)
            self._cluster.start(member)
            self._cluster.wait_for_masters()
        for member in self._random.sample(SERVERS, len(SERVERS)):
            self._outage(self._cluster.stop, member)
            self._cluster.wait_for_repair()

    def server_kill(self) -> None:
        self._outage(self._cluster.kill, self._random.choice(SERVERS))

    def server_power_cut(self) -> None:
        self._outage(self._cluster.cut_power, self._random.choice(SERVERS))

    def leader_kill(self) -> None:
        self._outage(self._cluster.kill, self._cluster.leader())

    def leader_power_cut(self) -> None:
        self._outage(self._cluster.cut_power, self._cluster.leader())

    def client_restart(self) -> None:
        run(BIN / "dfs-fuse", "--restart", self._cluster.mount)
        self._workload.wait_for_commits()

    def client_kill(self) -> None:
        with self._workload.crashing():
            self._cluster.kill(CLIENT)
        self._cluster.start(CLIENT)
        self._workload.start()

    def snapshot(self) -> None:
        name = f"snapshot{len(self.snapshots)}"
        self.snapshots[name] = self._workload.ledger()
        self._cluster.dfs("snapshot", "create", self._cluster.home, name)
        self._workload.wait_for_commits()

    def shutdown_during_outage(self) -> None:
        """Makes a server miss the last writes to control files and superblocks."""
        server = self._random.choice(SERVERS)
        interruptions: list[Callable[[str], object]] = [self._cluster.stop, self._cluster.kill, self._cluster.cut_power]
        self._interrupt(self._random.choice(interruptions), server)
        self._workload.stop()
        self._cluster.start(server)

    def total_power_cut(self) -> None:
        with self._workload.crashing():
            if not self._cluster.cut_power(*MEMBERS):
                raise Failure("the power cut tested nothing: every disk kept an unsynced write")
        self._cluster.start(*MEMBERS)

    def _outage(self, interruption: Callable[[str], object], member: str) -> None:
        self._interrupt(interruption, member)
        self._cluster.start(member)

    def _interrupt(self, interruption: Callable[[str], object], member: str) -> None:
        say(f"  {member}: {interruption.__name__.replace('_', ' ')}")
        interruption(member)
        self._workload.wait_for_commits()
