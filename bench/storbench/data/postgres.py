"""PostgreSQL on ext4 on a kernel device, and pgbench's default transaction.

The tables fit in memory, so the job measures commits: small writes to the log, each with a flush.
"""

import math
import os
import re
import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from .. import fio, process
from ..options import MIB

SIZE = 512 * MIB
CLIENTS = 4
TIMEOUT = 1800
USER = "postgres"
# The user's variables may name another database.
ENV = {"PATH": os.environ["PATH"], "LC_ALL": "C", "PGUSER": USER}
# A vacuum or a timed checkpoint would run during the turn of another target.
SETTINGS = ["--listen_addresses=", "--autovacuum=off", "--checkpoint_timeout=1d", "--max_wal_size=256MB"]


def programs() -> Path | None:
    return max((path.parent for path in Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=None)


def as_user(program: str, *words: str | Path) -> process.Command:
    return ["setpriv", "--reuid", USER, "--regid", USER, "--clear-groups", f"{programs()}/{program}", *words]


@contextmanager
def mounted(device: fio.Target) -> Iterator[Path]:
    with ExitStack() as stack:
        # PostgreSQL's user may not enter the work directory.
        mount = Path(tempfile.mkdtemp(prefix="stor-bench-postgres.", dir="/tmp"))
        stack.callback(mount.rmdir)
        process.run(["mount", str(device.options["filename"]), mount])
        stack.callback(process.run, ["umount", mount])
        yield mount


@contextmanager
def serving(mount: Path) -> Iterator[None]:
    """Runs the database on a mounted volume. It ends as in a crash."""
    (log := mount / "postgres.log").unlink(missing_ok=True)
    command = as_user("postgres", "-D", mount / "data", "-k", mount, *SETTINGS)
    with process.daemon(command, log, ENV, signal.SIGQUIT) as server:
        process.wait_for("PostgreSQL", lambda: "ready to accept" in log.read_text() or server.poll(), TIMEOUT)
        process.require_running(server, log)
        yield


def query(mount: Path, statement: str) -> str:
    return process.run(
        as_user("psql", "-h", mount, "--no-align", "--tuples-only", "-c", statement), ENV, TIMEOUT
    )


@contextmanager
def start(device: fio.Target) -> Iterator[fio.Target]:
    """Returns a target whose option `host` is the directory of the database's socket."""
    path = str(device.options["filename"])
    process.run(["mkfs.ext4", "-q", "-b", "4096", "-E", "nodiscard,lazy_itable_init=0", path])
    with mounted(device) as mount:
        shutil.chown(mount, USER)
        mount.chmod(0o700)
        process.run(as_user("initdb", "--no-sync", "--auth=trust", mount / "data"), ENV)
        with serving(mount):
            initialize = as_user("pgbench", "-h", mount, "--initialize", f"--scale={CLIENTS}", "-I", "dtGvp")
            process.run(initialize, ENV, TIMEOUT)
            process.run(["sync", "--file-system", mount])
            yield replace(device, options={"host": mount})


def pgbench(target: fio.Target, seconds: float) -> fio.Result:
    """Runs for whole seconds. A request is a transaction, and the servers do not include PostgreSQL."""
    with tempfile.TemporaryDirectory(prefix="stor-bench-pgbench.") as scratch:
        command = [f"{programs()}/pgbench", f"--host={target.options['host']}", f"--client={CLIENTS}"]
        command += ["--no-vacuum", "--protocol=prepared", f"--time={math.ceil(seconds)}"]
        servers = process.cpu_seconds(target.servers)
        output = process.run([*command, "--log", f"--log-prefix={scratch}/log"], ENV, seconds + fio.TIMEOUT)
        servers = process.cpu_seconds(target.servers) - servers
        lines = [line for log in Path(scratch).iterdir() for line in log.read_text().splitlines()]
    latencies = sorted(float(line.split()[2]) for line in lines)
    if not latencies or not (rate := re.search(r"tps = ([\d.]+)", output)):
        raise process.Failure(f"pgbench completed no transaction on {target.name}: {output}")
    return fio.Result(
        requests=len(latencies),
        iops=float(rate[1]),
        p99_us=latencies[len(latencies) * 99 // 100],
        max_us=latencies[-1],
        server_us=servers / len(latencies) * 1e6,
    )
