"""The shares of two tenants on a slow disk, and how well a tenant's total limit holds.

One tenant has one busy volume, and the other has 20. All have three replicas. Engines are never told a total
limit, so only the storage nodes keep it. Needs root.
"""

import argparse
from pathlib import Path

from .. import fio, options, scenario
from ..cluster import Cluster
from ..options import MIB
from . import bottlenecks
from .overload import DISK_IOPS, run_together

SIZE, MANY, LIMIT = 16 * MIB, 20, 1000
# The shares have followed the load after this many seconds.
RAMP = 6


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser, passes=1)
    parser.add_argument("--seconds", type=options.seconds, default=10, help="of each run (default: 10)")


def volumes(stor: Cluster, tenant: str, count: int) -> list[fio.Target]:
    stor.ctl("tenant", "create", tenant)
    targets = []
    for name in (f"{tenant}.v{index}" for index in range(count)):
        stor.ctl("volume", "create", name, str(SIZE), "--replicas", "3", "--tenant", tenant)
        targets.append(stor.attach(name))
        fio.fill(targets[-1], SIZE)
    return targets


def measure(args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    one, many = volumes(stor, "one", 1), volumes(stor, "many", MANY)

    def rates(pattern: str, targets: list[fio.Target]) -> list[float]:
        job = {**fio.timed(pattern, 4, 32, SIZE, args.seconds), "ramp_time": RAMP}
        return [result.iops for result in run_together([(target, job) for target in targets])]

    figures: scenario.Figures = {}
    with bottlenecks.slow_disks(stor, DISK_IOPS):
        for pattern in ("randread", "randwrite"):
            first, *others = rates(pattern, one + many)
            figures[f"{pattern}: tenant with 1 busy volume / one with {MANY}"] = first / sum(others)
    if "--total-iops" not in stor.ctl("tenant", "set", "--help"):
        return figures
    for tenant, targets in (("one", one), ("many", many)):
        stor.ctl("tenant", "set", tenant, "--total-iops", str(LIMIT))
        for pattern in ("randread", "randwrite"):
            figures[f"{pattern}: total of {len(targets)} / limit"] = sum(rates(pattern, targets)) / LIMIT
    events = [event["kind"] for event in stor.api.get("/events?limit=1000")["items"]]
    return figures | {"replicas removed": events.count("replica-removed")}


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    return scenario.compare("Tenants", measure, args, builds, work)
