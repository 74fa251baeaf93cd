"""Kills the controller before each step of each call, and repeats the call with its successor."""

import fcntl
import itertools
import os
import select
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import MIB, Controller, Export, contents, populate, refused, until

CLASS = {"goal": "3", "trashRetention": "7d"}


class SteppedController(Controller):
    """Logs its steps to a pipe with space for one line, so it blocks before each step until the test reads a line."""

    def start(self):
        self.lines, writer = os.pipe2(os.O_DIRECT | os.O_CLOEXEC)
        fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 1)
        os.write(writer, b"start")
        super().start(stderr=writer, RUST_LOG="dfs_csi::step=debug")
        os.close(writer)
        return self

    def is_blocked(self):
        def is_writing(thread):
            try:
                return "pipe_write" in (thread / "wchan").read_text()
            except (FileNotFoundError, ProcessLookupError):
                return False

        return select.select([self.lines], [], [], 0)[0] and any(map(is_writing, Path(f"/proc/{self.process.pid}/task").iterdir()))

    def advance(self, steps, is_done):
        """Permits at most so many steps. Returns the number taken, once it waits before the next or `is_done`."""
        for taken in itertools.count():
            until("the next step", lambda: self.is_blocked() or is_done())
            if taken == steps or not self.is_blocked():
                return taken
            os.read(self.lines, 4096)

    def stop(self, how=signal.SIGKILL):
        if self.process.poll() is None:
            super().stop(signal.SIGKILL)
            os.close(self.lines)
            # This ends the retries of a call in progress.
            self.client.channel.close()


class Scenario:
    """`act` is the call to interrupt. The export starts with the volume `a`, and with its snapshot if `has_snapshot`."""

    has_snapshot = False

    def __init__(self, cluster):
        self.cluster, self.export = cluster, Export(cluster)
        with Controller(self.export) as controller:
            controller.create("a")
            populate(self.export.data("a"))
            self.saved = contents(self.export.data("a"))
            self.snapshot = controller.snapshot("a", "s").snapshot_id if self.has_snapshot else None
            self.prepare(controller)

    def prepare(self, controller):
        pass

    def is_clean(self):
        return not self.export.entries("staging", "deleted")

    def crash(self, steps=None):
        """Kills a controller after so many steps, or after all. Returns their number."""
        with ThreadPoolExecutor(1) as pool, SteppedController(self.export) as doomed:
            until("it is connected", lambda: doomed.call("Probe").ready.value)
            call = pool.submit(self.act, doomed)
            return doomed.advance(steps, lambda: call.done() and call.result() is None and self.is_clean())

    def recover(self):
        self.check_interrupted()
        with Controller(self.export) as successor:
            self.act(successor)
            self.check(successor)
            until("the garbage is gone", self.is_clean)

    def check_interrupted(self):
        pass


class Create(Scenario):
    def act(self, controller):
        assert controller.create("b", parameters=CLASS).capacity_bytes == 64 * MIB

    def expected(self):
        return {".": (0o40777, 0, 0, None)}

    def check_interrupted(self):
        if "volumes/b" in self.export.entries("volumes"):
            self.check(None)

    def check(self, _):
        data = self.export.data("b")
        space = os.statvfs(data)
        assert contents(data) == self.expected() and space.f_blocks * space.f_frsize == 64 * MIB
        assert self.cluster.report("goal", "show", data)["goal"] == 3


class Clone(Create):
    def act(self, controller):
        controller.create("b", clone="a", parameters=CLASS)

    def expected(self):
        return self.saved


class Snapshot(Scenario):
    def act(self, controller):
        controller.snapshot("a", "s")

    def check(self, controller):
        (snapshot,) = controller.snapshots()
        controller.create("b", snapshot=snapshot.snapshot_id)
        assert contents(self.export.data("b")) == self.saved


class Expand(Scenario):
    def act(self, controller):
        controller.expand("a", 100 * MIB)

    def check(self, controller):
        assert controller.expand("a", 1).capacity_bytes == 100 * MIB


class Delete(Scenario):
    def act(self, controller):
        controller.delete("a")

    def check(self, _):
        until("the garbage is gone", self.is_clean)
        assert not self.export.entries("volumes")
        assert "trash_inodes=0" in os.getxattr(self.export.files, "dfs.usage").decode()


class DeleteLastSnapshot(Delete):
    has_snapshot = True

    def prepare(self, controller):
        controller.delete("a")
        (kept,) = (self.export.files / "deleted").iterdir()
        until("the files are gone", lambda: not os.listdir(kept))

    def act(self, controller):
        controller.delete_snapshot(self.snapshot)


# Each kind, with the fewest steps that show that the pipe works.
SCENARIOS = {Create: 8, Clone: 12, Snapshot: 2, Expand: 1, Delete: 5, DeleteLastSnapshot: 3}


def test_every_call_survives_a_kill_at_every_step(cluster):
    def crash(kind, steps=None):
        scenario = kind(cluster)
        taken = scenario.crash(steps)
        assert steps in (None, taken)
        return scenario, taken

    # All kills come first, because a killed process's metadata leases delay its successor by 8 s.
    with ThreadPoolExecutor(4) as pool:
        finished = list(pool.map(crash, SCENARIOS))
        assert all(count >= SCENARIOS[type(it)] for it, count in finished), finished
        interrupted = [pool.submit(crash, type(it), steps) for it, count in finished for steps in range(count)]
        list(pool.map(lambda crashed: crashed[0].recover(), finished + [it.result() for it in interrupted]))


def test_restore_in_progress_excludes_conflicting_calls(cluster):
    class Restore(Scenario):
        has_snapshot = True

    scenario = Restore(cluster)
    with ThreadPoolExecutor(1) as pool, SteppedController(scenario.export) as controller:
        call = pool.submit(controller.create, "b", snapshot=scenario.snapshot)
        # The directory and its record.
        controller.advance(2, lambda: False)
        with refused("ABORTED", "in progress"):
            controller.create("b", snapshot=scenario.snapshot, call=controller.once)
        with refused("ABORTED", "in progress"):
            controller.once("DeleteVolume", volume_id="b")
        with refused("FAILED_PRECONDITION", "being restored"):
            controller.delete_snapshot(scenario.snapshot)
        controller.advance(None, call.done)
        assert contents(scenario.export.data(call.result().volume_id)) == scenario.saved
