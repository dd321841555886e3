"""CPU time to create a volume, with real processes, as the number of volumes grows.

The cluster is filled through 16 connections. At each count, more volumes are created on one connection, each
after the previous one is available. The CPU time of that period, with the daemons' idle load, is divided by
their number. The benchmark waits by reading the leader's catalogue file, because polling the API would cost
as much CPU time as the creation. Volumes have 16 MiB and two replicas, and are not attached.
"""

import argparse
import sqlite3
import time
from contextlib import closing
from pathlib import Path

from .. import options, process, scenario
from ..api import Api
from ..cluster import CONTROLLERS, STORAGE_NODES, Cluster
from . import calls, catalogue

FILL_BATCH = 250
IDLE_SECONDS = 5
TIMEOUT = 120


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser, passes=1)
    add = parser.add_argument
    add("--volumes", type=options.counts, default="500,10000", help="the counts (default: 500,10000)")
    add("--sample", type=options.count, default=100, help="creates at each count (default: 100)")
    add("--timeout", type=options.count, default=900, help="seconds to reach each count (default: 900)")


def create(api: Api, number: int) -> object:
    return api.post("/volumes", {"name": f"v{number}", "size_bytes": 16 * options.MIB, "replicas": 2})


def fill(stor: Cluster, existing: int, wanted: int, timeout: int) -> bool:
    """Returns whether all volumes became healthy in time."""
    deadline = time.monotonic() + timeout
    for first in range(existing, wanted, FILL_BATCH):
        last = min(first + FILL_BATCH, wanted)
        calls.in_parallel(stor, range(first, last), create)
        process.note(f"{last} volumes")
        if time.monotonic() > deadline:
            process.note(f"timed out after {timeout} s before {wanted} volumes; raise --timeout")
            return False
    total, left = max(existing, wanted), deadline - time.monotonic()
    return (
        process.time_until("healthy volumes", lambda: calls.all_healthy(stor.api, total), left, 1) is not None
    )


def create_and_wait(api: Api, database: sqlite3.Connection, number: int) -> None:
    create(api, number)
    process.wait_for(
        f"volume v{number}", lambda: catalogue.is_available(database, f"v{number}"), TIMEOUT, 0.002
    )


def sample(stor: Cluster, numbers: range) -> dict[str, float]:
    pids = calls.roles(stor)
    idle = calls.idle_cores(pids, IDLE_SECONDS)
    leader = calls.leader(stor)
    with closing(Api(stor.socket(leader))) as api, catalogue.reader(stor, leader) as database:

        def create_all() -> None:
            for number in numbers:
                create_and_wait(api, database, number)

        start = time.monotonic()
        cpu = calls.cpu_during(pids, create_all)
        seconds = time.monotonic() - start
    return {
        **{f"CPU ms per create, {role}": spent * 1e3 / len(numbers) for role, spent in cpu.items()},
        "CPU ms per create, all": sum(cpu.values()) * 1e3 / len(numbers),
        "ms until available": seconds * 1e3 / len(numbers),
        "idle cores, all": sum(idle.values()),
        "MiB of the largest controller": max(process.resident_mib(stor.pid(name)) for name in CONTROLLERS),
        "MiB of the largest satellite": max(process.resident_mib(stor.pid(name)) for name in STORAGE_NODES),
    }


def measure(args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    stor.allow_large_volumes()
    figures: scenario.Figures = {}
    existing = 0
    for count in args.volumes:
        if not fill(stor, existing, count, args.timeout):
            break
        first = max(existing, count)
        existing = first + args.sample
        figures |= {
            f"{count:,}: {name}": value for name, value in sample(stor, range(first, existing)).items()
        }
    least, most = args.volumes[0], args.volumes[-1]
    base, value = (figures.get(f"{count:,}: CPU ms per create, all") for count in (least, most))
    figures[f"CPU per create, {most:,} / {least:,}"] = scenario.quotient(value, base)
    return figures


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    return scenario.compare("Creating a volume, by number of volumes", measure, args, builds, work)
