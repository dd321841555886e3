"""How soon a restored volume serves, and what its fill costs, with S3 at 100 Mbit/s and 20 ms.

The times run from the start of `backup restore`. The part `fill` restores three replicas, and the others
one. A build that cannot serve during a restore always restores one, and skips the large backup. The part
`postgres` restores a running database whose rows compress to half, and asks for one row. Needs minio; that
part also needs root and PostgreSQL.
"""

import argparse
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from .. import fio, nbd, options, paired, process, scenario
from ..cluster import Cluster
from ..options import MIB, size_text
from ..scenario import Figures, quotient
from . import minio, postgres
from .delay_proxy import DelayProxy

LATENCY, BYTES_PER_SECOND = 0.02, 100_000_000 // 8
SMALL = 256 * MIB
# pgbench's own rows are mostly blanks, and would shrink to a thirtieth.
ROW, ROW_BYTES = "encode(sha512(id::text::bytea), 'hex')", 190
TIMEOUT = 7200


@contextmanager
def slow(proxy: DelayProxy) -> Iterator[None]:
    proxy.delay, proxy.bytes_per_second, proxy.response_bytes = LATENCY, BYTES_PER_SECOND, 0
    yield
    proxy.delay, proxy.bytes_per_second = 0, 0


def serves_early(stor: Cluster) -> bool:
    return "--background" in stor.ctl("backup", "restore", "--help")


def restore(stor: Cluster, name: str, *words: str) -> None:
    stor.ctl("backup", "restore", f"{name}@b", "--as", f"{name}-restored", *words, timeout=TIMEOUT)


def restore_early(stor: Cluster, name: str) -> None:
    restore(stor, name, *["--background"] * serves_early(stor))


def remove(stor: Cluster, name: str) -> None:
    if stor.volume(name)["attachments"]:
        stor.ctl("volume", "detach", name)
    stor.ctl("volume", "set", name, "--property", "stor/keep-deleted=0")
    stor.ctl("volume", "delete", name, "--snapshots")


def back_up_noise(stor: Cluster, name: str, size: int) -> None:
    """The last block is `nbd.DATA`."""
    stor.create(name, size, replicas=1)
    target = stor.attach(name)
    fio.run(target, {"rw": "write", "bs": "1m", "iodepth": 4, "size": size, "refill_buffers": 1})
    with closing(nbd.Client(target)) as client:
        client.request(nbd.WRITE, client.blocks - 1)
    stor.ctl("backup", "create", f"{name}@b", timeout=TIMEOUT)
    remove(stor, name)


def first_read_seconds(stor: Cluster, proxy: DelayProxy, name: str, size: int) -> float:
    back_up_noise(stor, name, size)
    with slow(proxy):
        start = time.monotonic()
        restore_early(stor, name)
        with closing(nbd.Client(stor.attach(f"{name}-restored"))) as client:
            if client.request(nbd.READ, client.blocks - 1) != nbd.DATA:
                raise process.Failure(f"the restore of {name} has wrong data")
        seconds = time.monotonic() - start
        remove(stor, f"{name}-restored")
    return seconds


def first_read(args: argparse.Namespace, stor: Cluster, proxy: DelayProxy) -> Figures:
    small = first_read_seconds(stor, proxy, "small", SMALL)
    large = first_read_seconds(stor, proxy, "large", args.large) if serves_early(stor) else None
    return {
        f"first verified read, {size_text(SMALL)}, s": small,
        f"first verified read, {size_text(args.large)}, s": large,
        "first verified read, large / small": quotient(large, small),
    }


def database(args: argparse.Namespace, stor: Cluster, proxy: DelayProxy) -> Figures:
    rows = args.database // ROW_BYTES
    stor.create("db", 2 * args.database + 1024 * MIB, replicas=1)
    with stor.device("db", "database") as device, postgres.start(device) as running:
        host = Path(str(running.options["host"]))
        postgres.query(
            host, f"CREATE TABLE orders AS SELECT id, {ROW} AS note FROM generate_series(1, {rows}) id"
        )
        postgres.query(host, "CREATE INDEX ON orders (id)")
        postgres.query(host, "VACUUM ANALYZE orders")
        postgres.query(host, "CHECKPOINT")
        postgres.pgbench(running, 1)
        stor.ctl("backup", "create", "db@b", timeout=TIMEOUT)
    remove(stor, "db")
    with slow(proxy):
        start = time.monotonic()
        restore_early(stor, "db")
        with (
            stor.device("db-restored", "restored database") as device,
            postgres.mounted(device) as mount,
            postgres.serving(mount),
        ):
            answer = postgres.query(mount, f"SELECT note = {ROW} FROM orders WHERE id = {rows}")
            seconds = time.monotonic() - start
        if answer.strip() != "t":
            raise process.Failure(f"the restored database answers {answer!r}")
        remove(stor, "db-restored")
    return {f"PostgreSQL answers, {size_text(args.database)}, s": seconds}


def fill(_: argparse.Namespace, stor: Cluster, proxy: DelayProxy) -> Figures:
    back_up_noise(stor, "full", SMALL)
    replicas = 3 if serves_early(stor) else 1
    with slow(proxy):
        start = time.monotonic()
        restore(stor, "full", "--replicas", str(replicas))
        figures: Figures = {
            "replicas": replicas,
            "until full, s": time.monotonic() - start,
            "downloaded / the backup's bytes": proxy.response_bytes / SMALL,
        }
    stor.create("ordinary", SMALL, replicas)
    targets = {name: stor.attach(name) for name in ("full-restored", "ordinary")}
    fio.fill(targets["ordinary"], SMALL)
    for pattern in ("randread", "randwrite"):
        job = fio.timed(pattern, 4, 32, SMALL, 0.3)
        results = paired.alternate({name: partial(fio.run, one, job) for name, one in targets.items()}, 20)
        ratio = paired.ratio(*([result.iops for result in runs] for runs in results.values()))
        figures[f"{pattern}-32, filled / ordinary"] = ratio.median if ratio else None
    return figures


PARTS = {"read": first_read, "postgres": database, "fill": fill}


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser, passes=1)
    add = parser.add_argument
    add("--parts", type=options.some_of(PARTS), default=list(PARTS), help=f"default: {','.join(PARTS)}")
    add("--large", type=options.size, default="8g", help="data of the large backup (default: %(default)s)")
    add("--database", type=options.size, default="2g", help="size of the tables (default: %(default)s)")


def measure(args: argparse.Namespace, stor: Cluster) -> Figures:
    figures: Figures = {}
    stor.allow_large_volumes()
    with minio.remote(stor) as proxy:
        for part in args.parts:
            figures |= PARTS[part](args, stor, proxy)
    return figures


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    options.require_space(work, 3 * args.large * ("read" in args.parts))
    return scenario.compare("Restores from S3 at 100 Mbit/s and 20 ms", measure, args, builds, work)
