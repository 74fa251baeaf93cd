"""Reads the CPU time of the filesystem's processes in this network namespace, of their threads and of dfs's serial parts."""

import os
import socket
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

GIB = 1 << 30
# By program, or by SeaweedFS's subcommand.
ROLES = {
    "Client": {"dfs-fuse", "mfsmount", "mfsmount3", "mount"},
    "Chunk servers": {"dfs-chunkserver", "mfschunkserver", "volume"},
    "Masters": {"dfs-master", "mfsmaster", "master", "filer"},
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

    def per_gib(self, role: str, moved: int) -> float:
        """Returns the CPU seconds of all processes with the role, for each GiB that the application has moved."""
        return sum(parts[TOTAL] for parts in self.of(role)) * GIB / moved

    def busiest(self, role: str, kind: str) -> tuple[float, str]:
        """Returns the share of the busiest part of a kind in the CPU time of the role's busiest process, and its name."""
        parts = max(self.of(role), key=lambda parts: parts[TOTAL])
        shares = ((seconds / max(parts[TOTAL], 0.01), part) for part, seconds in parts.items() if part.startswith(kind))
        return max(shares, default=(0, ""))

    def summary(self, moved: int) -> str:
        return "CPU s/GiB: " + ", ".join(f"{role.lower()} {self.per_gib(role, moved):.2f}" for role in ROLES)
