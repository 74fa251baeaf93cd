"""Serves the status page's source files with synthetic data, for states that are too large or too slow to build."""

import json
import math
import queue
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

FILES = Path(__file__).resolve().parents[2] / "dfs-master/src/admin/page"
TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
POLICY = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'"
GIB, TIB = 1 << 30, 1 << 40


class MockMaster(ThreadingHTTPServer):
    """An admin port on loopback. Like a master, it repeats its latest event every second."""

    def __init__(self, first_view, day=()):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/"
        self.event, self.streams = ("view", first_view), []
        self.samples, self.day = [], list(day)

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.send(None, None)
        self.shutdown()
        self.server_close()

    def send(self, name, data):
        """Sends an event to all subscribers. The name `None` ends their streams."""
        self.event = (name, data)
        for stream in self.streams:
            stream.put(None)


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def reply(self, kind, body=b""):
        self.send_response(200)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.send_header("Content-Security-Policy", POLICY)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        files = {f"/{file.name}": file for file in FILES.iterdir()} | {"/": FILES / "page.html"}
        if self.path == "/api/v1/events?leader=1":
            self.stream()
        elif self.path == "/api/v1/history?leader=1":
            history = {"samples": self.server.samples, "day": self.server.day, "now_unix_s": int(time.time())}
            self.reply("application/json", json.dumps(history).encode())
        elif self.path == "/links":
            self.reply("application/json", b"[]")
        elif file := files.get(self.path):
            self.reply(TYPES[file.suffix], file.read_bytes())
        else:
            self.send_error(404)

    def stream(self):
        wakeups = queue.SimpleQueue()
        self.server.streams.append(wakeups)
        self.reply("text/event-stream", b"retry: 100\n\n")
        while (event := self.server.event)[0]:
            try:
                self.wfile.write(f"event: {event[0]}\ndata: {json.dumps(event[1])}\n\n".encode())
                wakeups.get(timeout=1)
            except queue.Empty:
                pass
            except ConnectionError:
                return


def alert(level, what, todo="Check its host and log."):
    return {"level": level, "what": what, "todo": todo}


def server(number, is_up):
    """Rates rise with the number, from kB/s to GB/s, so that their text does not sort like their value."""
    disk = {"total_bytes": 8 * TIB, "free_bytes": (2000 + number * 37 % 3000) * GIB, "failed": None, "stalled": False}
    traffic = {"bytes_in_per_s": number * 7919 % 90 * 10**6, "bytes_out_per_s": number**2 * 1500}
    return {
        **dict.fromkeys(["removed", "removable", "waiting", "draining", "utilisation_unknown"], False),
        "name": f"cs{number}",
        "addr": {"tcp": f"10.0.{number // 250}.{number % 250}:9410"},
        "labels": [["rack", f"r{(number - 1) // 40:02}"]],
        "version": "0.4.0",
        "up": is_up,
        "silent_ms": 100 if is_up else 95_000,
        "maintenance_ms": None,
        "given_up": 0,
        "utilisation_permille": number * 53 % 700,
        "queue": number % 4,
        "replicas": 400_000 + number * 613 % 50_000,
        "traffic": {**traffic, "service_p50_us": 250 + number, "service_p99_us": 4000 + number * 31 % 9000},
        "disks": [{**disk, "path": f"/srv/disk{index}"} for index in range(4)],
    }


def session(number):
    version = "0.5.0" if number % 10 == 0 else "0.4.0"
    state = {"connected": True, "evicted": False, "silent_ms": 200, "open_files": number % 50, "locks": 0}
    return {"name": f"node{number}:/mnt/dfs", "version": version, **state}


def master(number):
    resources = {"disk_free_bytes": (400 + number) * GIB, "disk_total_bytes": 900 * GIB, "is_disk_full": False}
    resources |= {"memory_used_bytes": 20 * GIB, "memory_limit_bytes": 64 * GIB}
    names = {"id": number, "name": f"master{number}", "address": f"10.1.0.{number}:9400", "version": "0.4.0"}
    state = {"up": True, "silent_ms": 30, "behind": 0, "catching_up": False, "trouble": None}
    return {**names, **state, "role": "leader" if number == 1 else "follower", "resources": resources}


def group(**changes):
    return {"me": 1, "term": 7, "leader": 1, "serving": True, "masters": [master(n) for n in (1, 2, 3)], **changes}


def busy_row():
    rates = dict.fromkeys(["ops_per_s", "changes_per_s", "read_bytes_per_s", "written_bytes_per_s", "waited_us_per_s"], 12_000)
    return {"uid": 4001, "client": "node7:/mnt/dfs", "job": "slurm:42", "activity": {**rates, "master_permille": 930}}


def view(servers=3, clients=2, down=(), alerts=(), **status_changes):
    """Returns a leader's `view` event, with an alert for each server number in `down`."""
    zeros = ["servers_waiting", "chunks_below_goal", "chunks_recovering", "chunks_unavailable", "blocks_damaged", "blocks_hopeless", "replicas_unknown", "replicas_diverged", "chunks_open", "moving"]
    protection = ["quotas", "quotas_full", "trash_bytes", "trash_entries", "trash_keep_s", "trash_purged_early", "snapshots", "snapshot_bytes", "snapshot_schedules", "snapshot_schedules_failing"]
    deleting = dict.fromkeys(["deleting_bytes", "deleting_chunks", "deleting_unsized"], 0)
    status = {
        **dict.fromkeys(zeros, 0),
        "cluster": "5f" * 16, "version": "0.4.0", "term": 7, "hold": None, "uptime_ms": 10**9, "goal": 2,
        "last_index": 90_000, "durable_index": 90_000, "snapshot_index": 80_000, "inodes": 10**7, "chunks": 10**7,
        "servers_up": servers - len(down), "servers_known": servers, "sessions": clients,
        "total_bytes": servers * 32 * TIB, "free_bytes": servers * 14 * TIB, "group": group(),
        "data": {"stored_bytes": servers * 9 * TIB, "replica_bytes": servers * 18 * TIB, **deleting},
        "protection": {**dict.fromkeys(protection, 0), "trash_purged_early_ago_ms": None},
        "storage": {
            "layouts": [
                {"layout": "replicas", "chunks": 10**6, "file_bytes": 3 * TIB, "disk_bytes": 9 * TIB},
                {"layout": "4+2", "chunks": 10**6, "file_bytes": 6 * TIB, "disk_bytes": 9 * TIB},
            ],
            "saved_bytes": 9 * TIB, "lowest_redundancy": 2, "blocked": [], "spilled": [],
            **dict.fromkeys(["former_replica_bytes", "degraded", "converting", "misplaced"], 0),
        },
        "copies": [{"server": "cs1", "up": True, "index": 89_997, "behind": 3, "is_current": True, "trouble": None}],
        **status_changes,
    }
    event = {"time_ms": 1_798_700_000_000, "severity": "warning", "kind": "server-down", "caller": None}
    statistics = ["queue", "snapshot_age_ms", "answer_p50_us", "answer_p99_us", "sync_p50_us", "sync_p99_us"]
    return {
        "alerts": [*alerts, *(alert("warning", f"cs{number} is down: last heartbeat 95 s ago") for number in down)],
        "status": status,
        "servers": {"servers": [server(number, number not in down) for number in range(1, servers + 1)]},
        "sessions": {"sessions": [session(number) for number in range(1, clients + 1)]},
        "activity": [{"by": by, "rows": [busy_row()]} for by in ("user", "client", "job")],
        "user_names": {"4001": None},
        "heat": {"chunks": []},
        "changes": {"changes": []},
        "event_log": {"events": [{**event, "message": "server cs2 (s2) is down: connection lost"}]},
        "policy": {"raising": 0, "lowering": 0},
        "master": dict.fromkeys(statistics, 0),
        "sample": None,
        "via": None,
    }


def day_with_gap():
    """Returns 23 hours of history up to now, without the samples from 10 to 8 hours ago."""
    now = int(time.time()) // 60 * 60

    def entry(age):
        load = 1.2 + math.sin(age / 200) + age * 7919 % 13 / 60
        rates = {"bytes_in_per_s": 9e7, "bytes_out_per_s": 4e8, "requests_per_s": 9000, "p99_us": 5000}
        is_degraded = 200 < age < 260
        return {
            "unix_s": now - age * 60,
            **{name: int(peak * load) for name, peak in rates.items()},
            "used_bytes": 54 * TIB - age * 4 * GIB, "total_bytes": 96 * TIB,
            "servers_up": 3 - is_degraded, "chunks_below_goal": (age - 200) * 90 * is_degraded,
        }

    return [entry(age) for age in range(23 * 60, -1, -1) if not 480 < age < 600]
