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
def start(device: fio.Target) -> Iterator[fio.Target]:
    """Returns a target whose option `host` is the directory of the database's socket."""
    path = str(device.options["filename"])
    with ExitStack() as stack:
        # PostgreSQL's user may not enter the work directory.
        mount = Path(tempfile.mkdtemp(prefix="stor-bench-postgres.", dir="/tmp"))
        stack.callback(mount.rmdir)
        process.run(["mkfs.ext4", "-q", "-b", "4096", "-E", "nodiscard,lazy_itable_init=0", path])
        process.run(["mount", path, mount])
        stack.callback(process.run, ["umount", mount])
        shutil.chown(mount, USER)
        mount.chmod(0o700)
        data, log = mount / "data", mount / "postgres.log"
        process.run(as_user("initdb", "--no-sync", "--auth=trust", data), ENV)
        command = as_user("postgres", "-D", data, "-k", mount, *SETTINGS)
        server = stack.enter_context(process.daemon(command, log, ENV, signal.SIGQUIT))
        process.wait_for("PostgreSQL", lambda: "ready to accept" in log.read_text() or server.poll(), 120)
        process.require_running(server, log)
        process.run(as_user("pgbench", "-h", mount, "--initialize", f"--scale={CLIENTS}", "-I", "dtGvp"), ENV)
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
