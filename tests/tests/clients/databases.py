"""Uses SQLite in WAL mode, and LMDB's locks, on two mounts. Arguments: the mounts, and two with `sharedwal`."""

import contextlib
import errno
import fcntl
import mmap
import multiprocessing
import os
import sqlite3
import sys
import time

FIRST, SECOND, *EXEMPT = sys.argv[1:]


class Process:
    """A process with one connection. SQLite shares a WAL index within a process, so each needs its own."""

    def __init__(self, mount, name):
        self.pipe, theirs = multiprocessing.Pipe()
        self.process = multiprocessing.Process(target=self.serve, args=(theirs, f"{mount}/{name}"))
        self.process.start()

    @staticmethod
    def serve(pipe, path):
        db = sqlite3.connect(path, isolation_level=None, timeout=0.2)
        while statement := pipe.recv():
            try:
                pipe.send(db.execute(statement).fetchall())
            except sqlite3.Error as error:
                pipe.send(error)
        db.close()

    def run(self, statement):
        self.pipe.send(statement)
        return self.pipe.recv()

    def inserts(self):
        return self.run("insert into t values (1)") == []

    def close(self):
        self.pipe.send(None)
        self.process.join()


def create(name):
    db = Process(FIRST, name)
    assert db.run("pragma journal_mode=wal") == [("wal",)]
    assert db.run("create table t (n)") == []
    assert db.inserts()
    return db


def count(mount, name):
    db = Process(mount, name)
    assert db.run("pragma integrity_check") == [("ok",)]
    rows = db.run("select count(*) from t")
    db.close()
    return rows[0][0]


def running_writer_keeps_its_database():
    writer, neighbour, newcomer = create("a.db"), Process(FIRST, "a.db"), Process(SECOND, "a.db")
    assert not newcomer.inserts()
    assert isinstance(newcomer.run("select * from t"), sqlite3.Error)
    assert writer.inserts() and neighbour.inserts()
    for db in (writer, neighbour):
        db.close()
    assert newcomer.inserts(), "the database is free again"
    newcomer.close()
    assert count(FIRST, "a.db") == 4


def readers_share_a_database_until_one_writes():
    create("b.db").close()
    writer, idle = Process(FIRST, "b.db"), Process(SECOND, "b.db")
    for db in (writer, idle, writer, idle):
        assert db.run("select count(*) from t") == [(1,)]
    assert all(writer.inserts() for _ in range(5))
    writer.close()
    # The idle connection has an outdated index, which must neither be trusted nor lock the database.
    writer = Process(FIRST, "b.db")
    assert writer.inserts()
    writer.close()
    idle.close()
    assert count(SECOND, "b.db") == 7


def outdated_reader_cannot_write_later():
    create("c.db").close()
    writer, idle = Process(FIRST, "c.db"), Process(SECOND, "c.db")
    assert idle.run("select count(*) from t") == [(1,)]
    assert writer.inserts()
    writer.close()
    assert not idle.inserts()
    # Newer versions of SQLite take only this lock for the checkpoint at their last close.
    with open(f"{SECOND}/c.db", "r+b") as database:
        try:
            fcntl.lockf(database, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 0x4000_0001)
            raise AssertionError("an outdated mount has locked the database")
        except OSError as error:
            assert error.errno == errno.ENOLCK, error
    idle.close()
    assert count(SECOND, "c.db") == 2


@contextlib.contextmanager
def lmdb(mount, data, lock, writes):
    """Opens a database's files in LMDB's order, with its lock."""
    with contextlib.ExitStack() as files:
        opened = files.enter_context(open(f"{mount}/{lock}", "a+b"))
        fcntl.lockf(opened, fcntl.LOCK_SH, 1, 0)
        files.enter_context(open(f"{mount}/{data}", "a+b" if writes else "rb"))
        yield


def is_refused(*args):
    try:
        with lmdb(*args):
            return False
    except OSError as error:
        assert error.errno in (errno.EBUSY, errno.ETXTBSY), error
        return True


def lmdb_has_a_writer_on_one_mount_only():
    for names in (("data.mdb", "lock.mdb"), ("single", "single-lock")):
        with lmdb(FIRST, *names, True):
            assert is_refused(SECOND, *names, True) and is_refused(SECOND, *names, False)
            assert not is_refused(EXEMPT[0], *names, True)
        # The kernel reports a close after it has returned.
        deadline = time.monotonic() + 20
        while is_refused(SECOND, *names, False):
            assert time.monotonic() < deadline
        with lmdb(FIRST, *names, False):
            assert not is_refused(SECOND, *names, False) and is_refused(SECOND, *names, True)
    with lmdb(FIRST, "other", "other.lock", True):
        assert not is_refused(SECOND, "other", "other.lock", True)


def mapping_shows_each_write_beside_a_reader():
    """LMDB writes with pwrite and reads through a mapping. The file's ACL slows its writes, and the reader drops its pages."""
    path = f"{FIRST}/mapped"
    with open(path, "w+b", buffering=0) as file:
        file.write(bytes(8192))
        mapping, end = mmap.mmap(file.fileno(), 8192, prot=mmap.PROT_READ), time.monotonic() + 2
        if not os.fork():
            while time.monotonic() < end:
                with open(path, "r+b", buffering=0) as other:
                    other.read(100)
                time.sleep(0.005)
            os._exit(0)
        writer, count = os.open(path, os.O_WRONLY | os.O_DSYNC), 0
        while time.monotonic() < end:
            count += 1
            os.pwrite(writer, count.to_bytes(8, "little"), 16)
            assert mapping[16:24] == count.to_bytes(8, "little"), count
        os.close(writer)
        os.wait()


def exempt_mounts_are_not_refused():
    create("d.db").close()
    both = [Process(mount, "d.db") for mount in EXEMPT]
    assert all(db.inserts() for db in both)
    for db in both:
        db.close()


multiprocessing.set_start_method("fork")
running_writer_keeps_its_database()
readers_share_a_database_until_one_writes()
outdated_reader_cannot_write_later()
lmdb_has_a_writer_on_one_mount_only()
mapping_shows_each_write_beside_a_reader()
exempt_mounts_are_not_refused()
