"""Busy volumes and a quiet one on a slow disk or link, at more than ten times the load that saturates it.

All of them have three replicas. The quiet volume has one request of 4 KiB in flight. On the disk, the busy
volumes send random requests of 4 KiB; on a link, sequential ones of 1 MiB. The last run repeats the overload
while other volumes get their second replicas. Its figure is - if those are in sync before the run ends.
Needs root.
"""

import argparse
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path

from .. import fio, options, scenario
from ..cluster import STORAGE_NODES, Cluster
from ..options import KIB, MIB
from . import bottlenecks

BUSY_VOLUMES = 6
SIZE = 64 * MIB
DISK_IOPS = 150
LINK_MBITS = {"100mbit": 100, "1gbit": 1000}
LIMITS = ["disk", *LINK_MBITS]
DIRECTIONS = ["write", "read"]
# One request of each busy volume is enough to saturate. The best of these depths is the base of the ratio.
SHALLOW_DEPTHS = (1, 4)
FAULTS = {"replica-removed": "replicas removed", "node-offline": "nodes offline"}


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser, passes=1)
    add = parser.add_argument
    add("--limits", type=options.some_of(LIMITS), default=LIMITS, help=f"some of {','.join(LIMITS)}")
    add("--directions", type=options.some_of(DIRECTIONS), default=DIRECTIONS, help="write, read or both")
    add("--seconds", type=options.seconds, default=20, help="of each run (default: %(default)s)")
    add("--rebuilds", type=options.count, default=20, help="volumes to rebuild (default: %(default)s)")


def filled(stor: Cluster, name: str, replicas: int) -> fio.Target:
    stor.create(name, SIZE, replicas)
    target = stor.attach(name)
    fio.fill(target, SIZE)
    return target


def bottleneck(stor: Cluster, limit: str) -> AbstractContextManager[None]:
    if limit == "disk":
        return bottlenecks.slow_disks(stor, DISK_IOPS)
    return bottlenecks.slow_link(LINK_MBITS[limit])


def run_together(jobs: list[tuple[fio.Target, fio.Options]]) -> list[fio.Result]:
    with ExitStack() as stack:
        loads = [stack.enter_context(fio.start(*job)) for job in jobs]
        return [load.finish() for load in loads]


def measure(limit: str, direction: str, args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    quiet, *busy = (filled(stor, f"v{index}", len(STORAGE_NODES)) for index in range(BUSY_VOLUMES + 1))
    rebuilt = [f"r{index}" for index in range(args.rebuilds)]
    for name in rebuilt:
        filled(stor, name, 1)
    pattern, block_kib, deep = (f"rand{direction}", 4, 256) if limit == "disk" else (direction, KIB, 32)

    def load(depth: int) -> tuple[list[float], float]:
        """Returns the rates of the busy volumes, and the p99 of the quiet one in seconds."""
        jobs = [(target, fio.timed(pattern, block_kib, depth, SIZE, args.seconds)) for target in busy]
        quiet_job = (quiet, fio.timed(f"rand{direction}", 4, 1, SIZE, args.seconds))
        *results, of_quiet = run_together([*jobs, quiet_job])
        return [result.iops for result in results], of_quiet.p99_us / 1e6

    with bottleneck(stor, limit):
        shallow = [sum(load(depth)[0]) for depth in SHALLOW_DEPTHS]
        rates, quiet_p99 = load(deep)
        for name in rebuilt:
            stor.api.post(f"/volumes/{name}/replicas", {})
        during: float | None = sum(load(deep)[0])
        if all(stor.replica_states(name) == ["in-sync"] * 2 for name in rebuilt):
            during = None
        suspended = [volume["state"] for volume in stor.api.get("/volumes")["items"]].count("suspended")
    events = [event["kind"] for event in stor.api.get("/events?limit=1000")["items"]]
    return {
        **{name: events.count(kind) for kind, name in FAULTS.items()},
        "volumes suspended at the end": suspended,
        "work / that at the best depth": sum(rates) / max(sum(rates), *shallow),
        "slowest / fastest busy volume": min(rates) / max(rates),
        "p99 of the quiet volume, s": quiet_p99,
        f"rate during {args.rebuilds} rebuilds / before": scenario.quotient(during, sum(rates)),
    }


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    options.require_space(work, SIZE * (3 * (BUSY_VOLUMES + 1) + 2 * args.rebuilds))
    bottlenecks.enter_own_network()
    figures = {}
    for limit in args.limits:
        for direction in args.directions:
            title, case = f"Overload: {limit}, {direction}", partial(measure, limit, direction)
            figures[f"{limit}-{direction}"] = scenario.compare(title, case, args, builds, work).figures
    return options.Outcome(figures)
