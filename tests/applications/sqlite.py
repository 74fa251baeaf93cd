"""SQLite with a rollback journal, and with a write-ahead log."""

from application import BALLAST_BYTES, Application, Commits, parse_rows, payload
from commands import AS_USER, SqlShell, run
from dev_cluster import Failure


class Sqlite(Application):
    journal_mode: str

    def create(self) -> None:
        # One copy takes fewer round trips than a write of each page.
        local = type(self)(self.scratch, self.scratch)
        run(*AS_USER, "mkdir", local.directory)
        local._query(f"""
            create table ballast as select randomblob({BALLAST_BYTES});
            pragma journal_mode = {self.journal_mode};
            create table commits (number integer primary key, contents text);
            create index prefixes on commits (substr(contents, 1, 200));""")
        run(*AS_USER, "cp", local.directory / "db", self.directory)

    def start(self) -> None:
        self._shell = SqlShell("sqlite3", "-bail", self.directory / "db")
        # Only `extra` syncs the unlink of a rollback journal, which is the commit.
        self._shell.execute("pragma synchronous = extra; pragma wal_autocheckpoint = 20;")

    def commit(self, number: int) -> None:
        self._shell.execute(f"insert into commits values ({number}, '{payload(number)}');")

    def stop(self) -> None:
        self._shell.close()

    def check(self) -> Commits:
        if (findings := self._query("pragma integrity_check")) != "ok\n":
            raise Failure(f"integrity_check found:\n{findings}")
        return parse_rows(self._query("select * from commits"))

    def _query(self, statements: str) -> str:
        return run(*AS_USER, "sqlite3", "-bail", self.directory / "db", statements)


class SqliteJournal(Sqlite):
    name = "sqlite-journal"
    journal_mode = "delete"


class SqliteWal(Sqlite):
    name = "sqlite-wal"
    journal_mode = "wal"
