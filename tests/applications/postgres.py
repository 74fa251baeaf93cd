"""PostgreSQL with data checksums. Each checkpoint overwrites its control file, a record that ends in its own CRC32C."""

import signal
import subprocess
from pathlib import Path

from application import BALLAST_BYTES, Application, Commits, parse_rows, payload
from commands import AS_USER, TIMEOUT_S, SqlShell, run, until
from dev_cluster import Failure

PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: float(path.parts[-3])).parent
ACCOUNT_BYTES = 1000
ACCOUNTS = BALLAST_BYTES // ACCOUNT_BYTES
COMMITS_PER_CHECKPOINT = 2
SETTINGS = (
    "--listen_addresses=",
    "--shared_buffers=8MB",
    "--min_wal_size=8MB",
    "--max_wal_size=16MB",
    "--restart_after_crash=off",
    # The IPC namespace removes these segments, unlike files in /dev/shm.
    "--dynamic_shared_memory_type=sysv",
)
SCHEMA = f"""
-- The templates are two thirds of the files.
update pg_database set datistemplate = false;
drop database template0;
drop database template1;
create extension amcheck;
create table commits (number int primary key, contents text);
create table accounts (id int primary key, balance bigint, filler char({ACCOUNT_BYTES}));
create index on accounts (balance);
insert into accounts select id, 0, '' from generate_series(0, {ACCOUNTS - 1}) id;
"""


class Postgres(Application):
    name = "postgres"

    def create(self) -> None:
        # A copy takes far fewer round trips than initdb, which scripts/databases.sh runs on dfs.
        local = Postgres(self.scratch, self.scratch)
        run(*AS_USER, PROGRAMS / "initdb", "--data-checksums", "--wal-segsize=4", "--no-sync", local.directory)
        local.start()
        local._shell.execute(SCHEMA)
        local.stop()
        run(*AS_USER, "cp", "--recursive", local.directory, self.directory.parent)
        self.directory.chmod(0o700)

    def start(self) -> None:
        self._start_server()
        self._shell = SqlShell(*self._psql())

    def commit(self, number: int) -> None:
        # The checkpoint comes first, so that the latest commit depends on the WAL.
        if number % COMMITS_PER_CHECKPOINT == 0:
            self._shell.execute("checkpoint;")
        self._shell.execute(f"""
            begin;
            insert into commits values ({number}, '{payload(number)}');
            update accounts set balance = balance + {number} where id = {number * 997 % ACCOUNTS};
            commit;""")

    def stop(self) -> None:
        self._shell.close()
        self._stop_server()

    def abort(self) -> None:
        self._server.send_signal(signal.SIGQUIT)
        self._server.wait(TIMEOUT_S)
        self._shell.close()

    def check(self) -> Commits:
        self._start_server("--fsync=off")
        try:
            run(*AS_USER, PROGRAMS / "pg_amcheck", "--host", self.scratch, "--heapallindexed", "--parent-check", "postgres")
            commits = parse_rows(run(*AS_USER, *self._psql(), stdin="select * from commits"))
            balance = int(run(*AS_USER, *self._psql(), stdin="select sum(balance) from accounts"))
        finally:
            self._stop_server()
        run(*AS_USER, PROGRAMS / "pg_checksums", "--check", self.directory)
        if balance != sum(commits):
            raise Failure(f"the accounts hold {balance}, but the commits added {sum(commits)}")
        return commits

    def _psql(self) -> list[str | Path]:
        return [PROGRAMS / "psql", "--host", self.scratch, "-XqAt", "--set=ON_ERROR_STOP=1", "postgres"]

    def _start_server(self, *settings: str) -> None:
        # After a crash, this file may name a process ID that has been reused.
        run(*AS_USER, "rm", "--force", self.directory / "postmaster.pid")
        with (self.scratch / "postgres.log").open("a") as log:
            self._server = subprocess.Popen(
                [*AS_USER, PROGRAMS / "postgres", "-D", self.directory, "-k", self.scratch, *SETTINGS, *settings], stderr=log
            )
        probe = (*AS_USER, PROGRAMS / "pg_isready", "--host", self.scratch, "--dbname=postgres")
        until("PostgreSQL to start", lambda: self._server.poll() is not None or run(*probe))
        if self._server.returncode is not None:
            raise self._failure("did not start")

    def _stop_server(self) -> None:
        self._server.send_signal(signal.SIGINT)
        if self._server.wait(TIMEOUT_S) != 0:
            raise self._failure("did not shut down cleanly")

    def _failure(self, problem: str) -> Failure:
        return Failure(f"PostgreSQL {problem}:\n{run('tail', '--lines=8', self.scratch / 'postgres.log')}")
