"""Prints the table of bench-stream.sh. Usage: stream_costs.py WORK_DIR FILE MIB CLIENT_PIDS SERVER_PIDS

Each workload runs twice, because the probes for copies and checksums distort CPU time and context switches.
"""

import ctypes
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

MIB = 1 << 20
# dfs computes one checksum for each block.
BLOCK = 4096
PROBES = Path("/sys/kernel/tracing/uprobe_events")
GROUP = f"dfs_stream_{os.getpid()}"
COUNTERS = {
    "task-clock": "CPU time, µs",
    "context-switches": "Context switches",
    "raw_syscalls:sys_enter": "System calls",
    "page-faults": "Page faults",
}
COPYING_CALLS = "read readv pread64 preadv preadv2 recvfrom recvmsg write writev pwrite64 pwritev pwritev2 sendto sendmsg"
KERNEL_COPIES, USER_COPIES, CHECKSUMS = "Copies by system calls", "Copies by `memcpy`", "Checksum passes"


def output(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def memcpy_location() -> str:
    """Returns the file and offset of the implementation that the C library selects for this processor."""
    address = ctypes.cast(ctypes.CDLL(None).memmove, ctypes.c_void_p).value or 0
    for line in Path("/proc/self/maps").read_text().splitlines():
        span, _, offset, *_, path = line.split()
        start, end = (int(bound, 16) for bound in span.split("-"))
        if start <= address < end:
            return f"{path}:{address - start + int(offset, 16):#x}"
    sys.exit("cannot find memmove in the C library")


def checksum_locations(pids: str) -> list[str]:
    """Returns the file and offset of each CRC32C routine for long inputs in the program that the processes run."""
    program = os.readlink(f"/proc/{pids.split(',')[0]}/exe")
    text = re.search(r"\.text\s+\w+\s+(\w+)\s+\w+\s+(\w+)", output("objdump", "--section-headers", program))
    addresses = re.findall(r"^(\w+) [tT] .*crc32_iscsi_(?:sse|avx512)", output("nm", program), re.MULTILINE)
    if not text or not addresses:
        sys.exit(f"cannot find the checksum routines in {program}: use a build with symbols")
    return [f"{program}:{int(address, 16) - int(text[1], 16) + int(text[2], 16):#x}" for address in addresses]


@contextmanager
def probes(sides: dict[str, str]) -> Iterator[None]:
    def send(line: str) -> None:
        # Truncation would delete the probes of other users, and the seek of Python's append mode is refused.
        descriptor = os.open(PROBES, os.O_WRONLY | os.O_APPEND)
        try:
            os.write(descriptor, line.encode())
        finally:
            os.close(descriptor)

    definitions = {"memcpy": f"{memcpy_location()} len=%dx:u64"}
    locations = (location for pids in sides.values() for location in checksum_locations(pids))
    definitions |= {f"crc{number}": location for number, location in enumerate(locations)}
    added = []
    try:
        for name, definition in definitions.items():
            send(f"p:{GROUP}/{name} {definition}")
            added.append(name)
        yield
    finally:
        for name in added:
            send(f"-:{GROUP}/{name}")


@dataclass
class Bench:
    work: Path
    file: Path
    mib: int
    # Comma-separated process IDs by name.
    sides: dict[str, str]

    def run(self, workload: str, call: str, perf: list[str]) -> None:
        """Runs fio under one perf command for each side. Each leaves its output in a file named after the side."""
        if workload == "write":
            self.file = self.file.with_name(self.file.name + "+")
        command = []
        for side, pids in self.sides.items():
            command += ["perf", *perf, "--pid", pids, "--output", str(self.work / side), "--"]
        # perf does not pass on the exit code while it is attached to other processes.
        command += ["sh", "-c", '"$@" >/dev/null && echo done', "sh", "fio", "--name=stream", f"--filename={self.file}"]
        if output(*command, f"--rw={workload}", f"--bs={call}", f"--size={self.mib}M", "--ioengine=psync", "--end_fsync=1") != "done\n":
            sys.exit(f"fio could not {workload} {self.file}")

    def counters(self, side: str) -> dict[str, float]:
        rows = (line.split(",") for line in (self.work / side).read_text().splitlines() if "," in line)
        scale = {"msec": 1000, "ns": 0.001, "": 1}
        return {COUNTERS[event]: float(value) * scale[unit] / self.mib for value, unit, event, *_ in rows}

    def passes(self, side: str) -> dict[str, float]:
        total: Counter[str] = Counter()
        events = output("perf", "script", "--input", str(self.work / side), "--fields=trace:event,trace", "--show-lost-events")
        for line in events.splitlines():
            last = line.split()[-1]
            if "PERF_RECORD_LOST" in line:
                sys.exit("perf lost events: repeat on an idle machine")
            elif "sys_exit" in line:
                # Errors are negative.
                total[KERNEL_COPIES] += max(ctypes.c_int64(int(last, 16)).value, 0)
            elif ":memcpy:" in line:
                total[USER_COPIES] += int(last.removeprefix("len="))
            else:
                total[CHECKSUMS] += BLOCK
        return {name: total[name] / MIB / self.mib for name in (KERNEL_COPIES, USER_COPIES, CHECKSUMS)}

    def measure(self, workload: str, call: str) -> dict[str, dict[str, float]]:
        """Returns each side's figures for reads or writes in calls of the given size."""
        self.run(workload, call, ["stat", "--field-separator=,", "--event", ",".join(COUNTERS)])
        counted = {side: self.counters(side) for side in self.sides}
        events = [f"syscalls:sys_exit_{call}" for call in COPYING_CALLS.split()] + [f"{GROUP}:*"]
        with probes(self.sides):
            self.run(workload, call, ["record", "--quiet", "--no-buildid", "--no-bpf-event", "--mmap-pages=32M", "--event", ",".join(events)])
            return {f"{workload.capitalize()} in {call[:-1]} {call[-1]}iB calls, {side}": row | self.passes(side) for side, row in counted.items()}


def main() -> None:
    work, file, mib, clients, servers = sys.argv[1:]
    bench = Bench(Path(work), Path(file), int(mib), {"client": clients, "servers": servers})
    # With small calls, the kernel's read-ahead requests are not aligned with the client's.
    rows = bench.measure("write", "1M") | bench.measure("read", "1M") | bench.measure("read", "128K")
    names = list(next(iter(rows.values())))
    print("| Per MiB | " + " | ".join(names) + " |\n|---|" + "--:|" * len(names))
    for title, row in rows.items():
        cells = (f"{row[name]:,.{0 if name == COUNTERS['task-clock'] else 1}f}" for name in names)
        print(f"| {title} | " + " | ".join(cells) + " |")


if __name__ == "__main__":
    main()
