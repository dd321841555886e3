"""Where a request waits, stage by stage, and how each process spends its time.

Each layer measures the mean time of its requests, and a stage is the difference of two layers: fio,
the engine's clients, the engine's replicas, and the disk. A runnable process waits for a core.
"""

import argparse
import os
import re
import time
from dataclasses import dataclass
from pathlib import Path

from .. import cluster, fio, options, table
from ..process import Failure
from . import workloads

JOBS = "randread-32,randread-128,read-16,read-64,randwrite-32"
# An engine reports its counters once per second.
REPORT_SECONDS = 2.2


def add_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--size", type=options.size, default="256m", help="of the volume (default: 256m)")
    add("--jobs", type=workloads.jobs, default=JOBS, help="comma-separated (default: %(default)s)")
    add("--seconds", type=options.seconds, default=3, help="of each job (default: %(default)s)")
    add("--replicas", type=options.count, default=2, help="default: %(default)s")


@dataclass(frozen=True)
class Meter:
    """Pairs of sums that only grow. The ratio of their increases is a mean."""

    stor: cluster.Cluster

    def metric(self, page: str, name: str) -> float:
        return sum(map(float, re.findall(rf"^{name}{{.*}} (\S+)$", page, re.MULTILINE)))

    def disk(self) -> tuple[float, float]:
        device = self.stor.dir.stat().st_dev
        path = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
        if not path.exists():
            raise Failure(f"{self.stor.dir} is not on a block device; use another --dir")
        fields = list(map(int, path.read_text().split()))
        return (fields[3] + fields[7]) / 1e3, fields[0] + fields[4]

    def latencies(self) -> list[tuple[float, float]]:
        """Returns the seconds and the requests of the engine, of its replicas and of the disk."""
        page = self.stor.api.raw("GET", "/metrics").decode()
        names = [
            ("stor_volume_io_seconds_total", "stor_volume_io_requests_total"),
            ("stor_replica_io_latency_seconds_sum", "stor_replica_io_latency_seconds_count"),
        ]
        return [
            *((self.metric(page, total), self.metric(page, count)) for total, count in names),
            self.disk(),
        ]


def scheduled(pids: list[int]) -> tuple[float, float]:
    """Returns the seconds for which the threads of the processes have run, and have been runnable."""
    rows = [
        path.read_text().split() for pid in pids for path in Path(f"/proc/{pid}/task").glob("*/schedstat")
    ]
    return sum(int(row[0]) for row in rows) / 1e9, sum(int(row[1]) for row in rows) / 1e9


def idle_seconds() -> float:
    """Includes the time in which a core only waits for the disk."""
    return sum(map(int, Path("/proc/stat").read_text().split()[4:6])) / os.sysconf("SC_CLK_TCK")


def trace(
    args: argparse.Namespace, stor: cluster.Cluster, target: fio.Target, job: workloads.Job
) -> dict[str, float]:
    if job.access != "socket" or not job.shape:
        raise Failure(f"{job.name} does not use an NBD socket")
    groups = {"engine": target.engines, "nodes": [stor.pid(node) for node in cluster.STORAGE_NODES]}
    time.sleep(REPORT_SECONDS)
    before, start, idle = Meter(stor).latencies(), time.monotonic(), idle_seconds()
    threads = {name: scheduled(pids) for name, pids in groups.items()}
    result = job.run(args, target)
    elapsed, idle = time.monotonic() - start, idle_seconds() - idle
    # fio takes a moment to start, during which the other cores are idle.
    cores, busy = os.cpu_count() or 1, result.requests / result.iops
    shares = {"idle %": (idle - (elapsed - busy) * (cores - 1)) / cores}
    shares["fio runs %"] = result.client_us * result.requests / 1e6
    for name, pids in groups.items():
        for state, now, earlier in zip(("runs", "runnable"), scheduled(pids), threads[name], strict=True):
            shares[f"{name} {state} %"] = now - earlier
    time.sleep(REPORT_SECONDS)
    pairs = zip(Meter(stor).latencies(), before, strict=True)
    engine, replica, disk = ((now[0] - old[0]) / max(now[1] - old[1], 1) * 1e6 for now, old in pairs)
    stages = {
        "client µs": job.shape.depth / result.iops * 1e6 - engine,
        "engine µs": engine - replica,
        "network and node µs": replica - disk,
        "disk µs": disk,
    }
    return {"per second": result.iops, **stages} | {name: part / busy * 100 for name, part in shares.items()}


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    figures = {}
    for build in builds:
        with cluster.start(build, work, controllers=1) as stor:
            stor.create("v", args.size, args.replicas)
            target = stor.attach("v")
            fio.fill(target, args.size)
            got = figures[build.name] = {job.title: trace(args, stor, target, job) for job in args.jobs}
        rows = [[title, *map(table.number, row.values())] for title, row in got.items()]
        table.show(build.name, ["job", *next(iter(got.values()))], rows)
    return options.Outcome(figures)
