"""Measures S3 on dfs and on SeaweedFS, and the same transfers on a mount. scripts/bench-gateway.sh starts the servers."""

import hashlib
import hmac
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, urlsplit

MIB = 1 << 20
LARGE, LARGE_COUNT, STREAMS = 64 * MIB, 16, 4
SMALL, SMALL_COUNT, CONNECTIONS, SECONDS = 4096, 2000, 16, 5
MEMORY_STREAMS = 32
PAGE, PAGES = 1000, 21


def run(*command: object) -> str:
    return subprocess.run([str(word) for word in command], check=True, stdout=subprocess.PIPE, text=True).stdout


def presign(endpoint: str, method: str, path: str, parameters: str = "") -> str:
    """Returns the path with a Signature Version 4 in its query, so that the client costs no processor time."""
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    scope = f"{stamp[:8]}/us-east-1/s3/aws4_request"
    credential = quote(f"{os.environ['AWS_ACCESS_KEY_ID']}/{scope}", safe="")
    query = f"X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={credential}&X-Amz-Date={stamp}"
    query += f"&X-Amz-Expires=3600&X-Amz-SignedHeaders=host{parameters}"
    request = f"{method}\n{path}\n{query}\nhost:{urlsplit(endpoint).netloc}\n\nhost\nUNSIGNED-PAYLOAD"
    text = f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
    signature = f"AWS4{os.environ['AWS_SECRET_ACCESS_KEY']}".encode()
    for part in [*scope.split("/"), text]:
        signature = hmac.digest(signature, part.encode(), "sha256")
    return f"{path}?{query}&X-Amz-Signature={signature.hex()}"


def throughput(transfer: Callable[[int], object], count: int = LARGE_COUNT, streams: int = STREAMS) -> float:
    """Returns the MB/s of `count` large transfers."""
    os.sync()
    start = time.monotonic()
    with ThreadPoolExecutor(streams) as pool:
        list(pool.map(transfer, range(count)))
    return count * LARGE / 1e6 / (time.monotonic() - start)


@dataclass
class Server:
    endpoint: str
    work: Path

    def curl(self, method: str, path: str, *options: object) -> str:
        url = self.endpoint + presign(self.endpoint, method, path)
        return run("curl", "-fsS", "-o", os.devnull, "-w", "%{size_download}", "-X", method, *options, url)

    def put(self, name: str) -> None:
        self.curl("PUT", f"/bench/{name}", "-T", self.work / "large")

    def get(self, name: str) -> None:
        if int(self.curl("GET", f"/bench/{name}")) != LARGE:
            sys.exit(f"{self.endpoint}: {name} has the wrong length")

    def small(self, method: str, prefix: str, count: int) -> float:
        """Returns the requests per second."""
        paths = self.work / "paths"
        paths.write_text("".join(presign(self.endpoint, method, f"/bench/{prefix}/{n}") + "\n" for n in range(count)))
        os.sync()
        options = ["-t1", f"-c{CONNECTIONS}", f"-d{SECONDS}", "--timeout=30", "-s", Path(__file__).with_suffix(".lua")]
        output = run("wrk", *options, self.endpoint, "--", method, paths, SMALL)
        requests, microseconds, failed = map(int, output.split()[-3:])
        if failed:
            sys.exit(f"{self.endpoint}: {failed} requests failed\n{output}")
        return requests / microseconds * 1e6

    def prepare(self) -> None:
        self.curl("PUT", "/bench")
        with ThreadPoolExecutor(STREAMS) as pool:
            list(pool.map(lambda n: self.curl("PUT", f"/bench/read/{n}", "-T", self.work / "small"), range(SMALL_COUNT)))

    def measure(self, round_number: int) -> dict[str, float]:
        return {
            "64 MiB PUT, MB/s": throughput(lambda n: self.put(f"{round_number}.{n}")),
            "64 MiB GET, MB/s": throughput(lambda n: self.get(f"{round_number}.{n}")),
            "4 KiB PUT per second": self.small("PUT", f"write{round_number}", 50_000),
            "4 KiB GET per second": self.small("GET", "read", SMALL_COUNT),
        }


def measure_mount(work: Path, round_number: int) -> dict[str, float]:
    def path(n: int) -> Path:
        return work / f"mnt/{round_number}.{n}"

    def dd(source: object, target: object, *options: str) -> None:
        run("dd", f"if={source}", f"of={target}", "bs=1M", "status=none", *options)

    written = throughput(lambda n: dd(work / "large", path(n), "conv=fsync"))
    for n in range(LARGE_COUNT):
        dd(path(n), os.devnull, "iflag=nocache", "count=0")
    return {"64 MiB PUT, MB/s": written, "64 MiB GET, MB/s": throughput(lambda n: dd(path(n), os.devnull))}


def peak_memory(server: Server, pid: str) -> int:
    """Returns the gateway's peak resident memory in MiB, after many concurrent uploads and downloads."""
    throughput(lambda n: server.put(f"memory.{n}"), MEMORY_STREAMS, MEMORY_STREAMS)
    throughput(lambda n: server.get(f"memory.{n}"), MEMORY_STREAMS, MEMORY_STREAMS)
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) // 1024


def page_ms(server: Server, bucket: str, after: int) -> float:
    """Returns the milliseconds of a full page that starts at the key with this number."""
    start_after = f"&start-after=k{after - 1:08}" if after else ""
    url = server.endpoint + presign(server.endpoint, "GET", f"/{bucket}", f"&list-type=2{start_after}")
    page, _, seconds = run("curl", "-fsS", "-w", "\n%{time_total}", url).rpartition("\n")
    if page.count("<Key>") != PAGE or f"<Key>k{after:08}</Key>" not in page:
        sys.exit(f"{bucket}: the page at key {after} is wrong")
    return float(seconds) * 1000


def measure_listings(server: Server, large: int) -> None:
    """Prints the time of a page from a directory of one page, and from one of `large` keys."""
    print("\n| Keys in the directory | First request, ms | Median page, ms | Slowest page, ms |\n|--:|--:|--:|--:|")
    for count in (PAGE, large):
        bucket = f"list{count}"
        server.curl("PUT", f"/{bucket}")
        for number in range(count):
            # The client queues this creation, unlike a mknod.
            os.close(os.open(server.work / f"mnt/{bucket}/k{number:08}", os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644))
        os.sync()
        times = [page_ms(server, bucket, (count - PAGE) * n // (PAGES - 1)) for n in range(PAGES)]
        print(f"| {count:,} | {times[0]:.1f} | {statistics.median(times):.1f} | {max(times):.1f} |", flush=True)


def main() -> None:
    work, rounds, dfs_url, seaweed_url, pid = Path(sys.argv[1]), int(sys.argv[2]), *sys.argv[3:6]
    (work / "large").write_bytes(os.urandom(LARGE))
    (work / "small").write_bytes(os.urandom(SMALL))
    dfs, seaweed = Server(dfs_url, work), Server(seaweed_url, work)
    dfs.prepare()
    seaweed.prepare()
    systems: dict[str, Callable[[int], dict[str, float]]] = {
        "dfs gateway": dfs.measure,
        "SeaweedFS": seaweed.measure,
        "dfs mount": lambda round_number: measure_mount(work, round_number),
    }
    names = list(systems)
    rates: dict[str, dict[str, list[float]]] = {}
    for round_number in range(rounds):
        for turn in range(len(names)):
            name = names[(round_number + turn) % len(names)]
            for workload, rate in systems[name](round_number).items():
                print(f"{name:12} {workload:22} {rate:.0f}", flush=True)
                rates.setdefault(workload, {}).setdefault(name, []).append(rate)
    print(f"\n| Workload | {' | '.join(names)} |\n|---|{'--:|' * len(names)}")
    for workload, by_system in rates.items():
        cells = {n: f"{statistics.median(r):.0f} ({min(r):.0f} to {max(r):.0f})" for n, r in by_system.items()}
        print(f"| {workload} | {' | '.join(cells.get(name, '') for name in names)} |")
    print(f"\nPeak memory of the gateway with {MEMORY_STREAMS} streams: {peak_memory(dfs, pid)} MiB")
    measure_listings(dfs, int(os.environ.get("KEYS", "1000000")))


if __name__ == "__main__":
    main()
