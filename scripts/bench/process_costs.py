"""Reads the CPU time of the filesystem's processes in this network namespace, of their threads and of dfs's serial parts."""

import os
import socket
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

# By program, or by SeaweedFS's subcommand.
ROLES = {
    "client": {"dfs-fuse", "mfsmount", "mfsmount3", "mount", "ceph-fuse", "glusterfs", "passthrough_ll"},
    "gateway": {"dfs-gateway", "filer"},
    "servers": {"dfs-chunkserver", "mfschunkserver", "volume", "ceph-osd", "glusterfsd"},
    "masters": {"dfs-master", "mfsmaster", "master", "ceph-mds", "ceph-mon"},
}
TOTAL = "total"

# CPU seconds by part. A part is TOTAL, or a kind (thread, task or lock) followed by a name.
Parts = dict[str, float]


def role_of(process: Path) -> str | None:
    if (process / "ns/net").readlink() != Path("/proc/self/ns/net").readlink():
        return None
    program = (process / "comm").read_text().strip()
    if program == "weed":
        program = (process / "cmdline").read_text().split("\0")[2]
    return next((role for role, programs in ROLES.items() if program in programs), None)


def serial_parts(pid: str) -> Parts:
    """Returns what a dfs process reports under DFS_PROFILE_DIR."""
    path = Path(os.environ.get("DFS_PROFILE_DIR", "/nonexistent")) / pid
    if not path.exists():
        return {}
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(path))
        rows = (line.split(" ", 1) for line in connection.makefile().read().splitlines())
        return {part: int(nanoseconds) / 1e9 for nanoseconds, part in rows}


def parts_of(process: Path) -> Parts:
    user, system = (process / "stat").read_text().rsplit(")", 1)[1].split()[11:13]
    parts = {TOTAL: (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")}
    for thread in (process / "task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            parts[f"thread {thread.name}"] = int((thread / "schedstat").read_text().split()[0]) / 1e9
    return parts | serial_parts(process.name)


@dataclass(frozen=True)
class Costs:
    # The key is the role, a slash and the process ID.
    by_process: dict[str, Parts]

    @staticmethod
    def so_far() -> "Costs":
        found = {}
        for process in Path("/proc").glob("[0-9]*"):
            # Other processes come and go.
            with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
                if role := role_of(process):
                    found[f"{role}/{process.name}"] = parts_of(process)
        return Costs(found)

    def since(self, before: "Costs") -> "Costs":
        return Costs({
            process: {part: seconds - before.by_process.get(process, {}).get(part, 0) for part, seconds in parts.items()}
            for process, parts in self.by_process.items()
        })

    def of(self, role: str) -> list[Parts]:
        return [parts for process, parts in self.by_process.items() if process.startswith(role)]

    def seconds(self) -> dict[str, float]:
        """Returns the CPU time of each role."""
        return {role: round(sum(parts[TOTAL] for parts in self.of(role)), 2) for role in ROLES}

    def busiest(self, role: str, kind: str) -> str:
        """Describes the busiest thread, task or lock in the role's busiest process."""
        parts = max(self.of(role), key=lambda parts: parts[TOTAL])
        seconds, part = max(((seconds, part) for part, seconds in parts.items() if part.startswith(kind)), default=(0, kind))
        return f"{part} {seconds:.3f} s of {parts[TOTAL]:.2f}"
