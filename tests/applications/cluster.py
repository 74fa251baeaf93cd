"""A `dfs dev` cluster in the production configuration, in which each daemon has its own disk and boot ID."""

import contextlib
import json
import os
import signal
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from commands import TIMEOUT_S, USER, run, until
from dev_cluster import MASTERS, SERVERS, DevCluster, Failure
from disk import Disk

CLIENT = "mount"
MEMBERS = (*MASTERS, *SERVERS, CLIENT)
MASTER_OPTIONS = (
    # Each verification waits for finalization.
    "--close-after=5s",
    # A long run needs the space of deleted chunks.
    "--gc-delay=10s",
    # On a slow machine, each outage would otherwise end in a backfill of every chunk.
    "--repair-delay=30m",
)


class Cluster(DevCluster):
    """The applications keep their files in `home`."""

    timeout_s = TIMEOUT_S

    def __init__(self, work: Path) -> None:
        super().__init__(work)
        self._dir = work / "cluster"
        self._boot_id_file = work / "boot_id"
        self._boot_ids = dict.fromkeys(MEMBERS, uuid.uuid4())
        self._disks = {name: Disk(work / "disks" / name) for name in MASTERS + SERVERS}
        self._cache_disk = Disk(work / "disks" / CLIENT)
        # Without this link, the client finds no cache directory.
        self._cache_link = work / "cache"
        self.mount = work / "mnt"
        self.home = self.mount / "applications"

    def create(self) -> None:
        self._show_boot_id(CLIENT)
        run("mount", "--bind", self._boot_id_file, "/proc/sys/kernel/random/boot_id")
        # As many servers as the goal, so that each alone can serve every replicated file.
        counts = ("--masters", len(MASTERS), "--servers", len(SERVERS), "--replicas", len(SERVERS))
        self._cache_link.symlink_to(self._cache_disk.path)
        mount = ("--mount", self.mount, "-o", f"cachedir={self._cache_link}/dfs")
        self.dev("up", "--secure", "--tcp", *counts, *mount, "--", "master", *MASTER_OPTIONS)
        # `dfs dev` can create a cluster only within one filesystem.
        self.dev("down")
        for name, disk in self._disks.items():
            run("mv", self._dir / name, disk.path)
            run("sync", "--file-system", disk.path)
            (self._dir / name).symlink_to(disk.path / name)
        self.up()
        self.name_admin_credential()
        run("install", "--directory", "--owner", USER, self.home)
        run("setfacl", "--default", "--modify", "group:users:r-x", self.home)
        self.dfs("quota", "set", self.home, "--bytes", "20G", "--inodes", "500k")
        self.dfs("trash", "set", self.home, "--keep", "24h")

    def destroy(self) -> None:
        # The client goes first, which ends every call that waits for the mount.
        for member in reversed(MEMBERS):
            with contextlib.suppress(Failure):
                self.kill(member)
        for path in self.mount, self._cache_disk.path, *(disk.path for disk in self._disks.values()):
            with contextlib.suppress(Failure):
                run("umount", "--lazy", path)

    def start(self, *members: str) -> None:
        for member in members:
            if member == CLIENT:
                self.wait_for_leader()
            self._show_boot_id(member)
            self.dev("start", member)
        # A client that restarts in place reads the file again.
        self._show_boot_id(CLIENT)

    def stop(self, member: str) -> None:
        self.dev("stop", member)

    def kill(self, member: str) -> None:
        self.dev("kill", member)

    def cut_power(self, *members: str) -> bool:
        """Reboots the members' machines without starting dfs. Returns whether a disk demonstrably lost unsynced data."""
        # The processes freeze first: a filesystem that is shutting down can acknowledge a sync that did nothing.
        for pid in [int((self._dir / f"run/{member}.pid").read_text()) for member in members]:
            os.kill(pid, signal.SIGSTOP)
        disks = [self._cache_disk if member == CLIENT else self._disks[member] for member in members]
        for disk in disks:
            disk.cut_power()
        for member in members:
            self.kill(member)
            self._boot_ids[member] = uuid.uuid4()
        losses = [disk for disk in disks if disk.restore_power()]
        return any(disk is not self._cache_disk for disk in losses)

    @contextlib.contextmanager
    def without_cache(self) -> Iterator[None]:
        """Hides the disk cache from the clients that start meanwhile."""
        self._cache_link.unlink()
        yield
        self.stop(CLIENT)
        self._cache_link.symlink_to(self._cache_disk.path)
        self.start(CLIENT)

    @contextlib.contextmanager
    def losses_readable(self) -> Iterator[None]:
        """Keeps the files that a crash has damaged open for writing, so that their lost ranges read as zeros."""
        paths = {self.mount / file["path"].lstrip("/") for file in json.loads(self.dfs("--json", "damaged", check=False).stdout)}
        with contextlib.ExitStack() as stack:
            for path in filter(Path.is_file, paths):
                stack.enter_context(path.open("r+b"))
            yield

    def cache_hits(self) -> int:
        return int(self.report("cache", self.mount)[0]["hits"])

    @contextlib.contextmanager
    def only_reachable(self, servers: Sequence[str]) -> Iterator[None]:
        """Refuses connections to all other chunk servers. They keep their own to the leader, so nothing is repaired."""
        ports = [(self._dir / f"run/{server}.addr").read_text().split(":")[1] for server in SERVERS if server not in servers]
        run("nft", "add table ip test; add chain ip test output { type filter hook output priority 0; }")
        for port in ports:
            run("nft", f"add rule ip test output tcp dport {port} reject with tcp reset")
        yield
        run("nft", "delete table ip test")

    def wait_for_leader(self) -> None:
        until("a leader", lambda: self.report("status")["group"]["serving"])

    def leader(self) -> str:
        self.wait_for_leader()
        return next(str(master["name"]) for master in self._masters() if master["role"] == "leader")

    def wait_for_masters(self) -> None:
        until("all masters to catch up", lambda: all(master["up"] and not master["catching_up"] for master in self._masters()))

    def wait_for_repair(self) -> None:
        """Waits until dfs claims full redundancy. The claim only paces the test, and is no evidence about the data."""
        self.wait_for_masters()
        until("a clean fsck", lambda: self.dfs("fsck").stdout.startswith("clean"))

    def wait_for_finalization(self) -> None:
        until("all chunks to be finalized", lambda: self.report("status")["chunks_open"] == 0)

    def _masters(self) -> Sequence[Any]:
        return list(self.report("status")["group"]["masters"])

    def _show_boot_id(self, member: str) -> None:
        """Sets the ID that the next process reads as it starts. A new ID tells a chunk server that it lost its page cache."""
        self._boot_id_file.write_text(f"{self._boot_ids[member]}\n")
