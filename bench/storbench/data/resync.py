"""Resync throughput against the raw disk, and client IOPS during a resync.

A replica is added to a full volume, first without client I/O and then under 4 KiB random writes at depth 32.
The time runs from the request until the replica is in sync. Source and target share one disk, so the raw
figure is that of a copy: a sequential read plus a sequential write to a new file.
"""

import argparse
import time
from pathlib import Path

from .. import fio, options, process, scenario
from ..cluster import Cluster
from ..options import MIB
from . import peers

VOLUME = "resync"
TIMEOUT = 600


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser)
    add = parser.add_argument
    add("--size", type=options.size, default="4g", help="default: 4g")
    add("--seconds", type=options.count, default=20, help="longest time under load (default: 20)")


def raw_copy_mib_per_s(work: Path, size: int) -> float:
    with peers.raw(work, size) as disk:
        write = fio.fill(disk, size).mib_per_s
        read = fio.run(disk, {"rw": "read", "bs": MIB, "iodepth": 4, "size": size}).mib_per_s
    return 1 / (1 / read + 1 / write)


def measure(args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    def is_in_sync() -> bool:
        return stor.replica_states(VOLUME) == ["in-sync"] * 2

    def resynced_bytes() -> int:
        return int(stor.volume(VOLUME)["attachments"][0]["counters"]["resynced_bytes"])

    raw = raw_copy_mib_per_s(stor.dir, args.size)
    stor.create(VOLUME, args.size, replicas=1)
    target = stor.attach(VOLUME)
    fio.fill(target, args.size)
    cpu = process.cpu_seconds(target.servers)
    stor.api.post(f"/volumes/{VOLUME}/replicas", {})
    idle = args.size / MIB / process.wait_for("the resync", is_in_sync, TIMEOUT)
    cpu = process.cpu_seconds(target.servers) - cpu

    before = fio.run(target, fio.timed("randwrite", 4, 32, args.size, min(args.seconds, 10)))
    stor.ctl("replica", "remove", VOLUME, "--node", stor.volume(VOLUME)["replicas"][-1]["node"])
    process.wait_for("the removal", lambda: len(stor.replica_states(VOLUME)) == 1, TIMEOUT)
    copied = resynced_bytes()
    with fio.start(target, fio.timed("randwrite", 4, 32, args.size, TIMEOUT + args.seconds)) as load:
        stor.api.post(f"/volumes/{VOLUME}/replicas", {})
        start = time.monotonic()
        while not (done := is_in_sync()) and time.monotonic() - start < args.seconds:
            time.sleep(0.1)
        loaded = (args.size if done else resynced_bytes() - copied) / MIB / (time.monotonic() - start)
        during = load.stop()
    return {
        "raw copy, MiB/s": raw,
        "idle resync, MiB/s": idle,
        "idle resync / raw copy": idle / raw,
        "idle resync, server CPU ms per MiB": cpu * 1e3 / (args.size / MIB),
        "resync under load, MiB/s": loaded,
        "client IOPS without resync": before.iops,
        "client IOPS during resync": during.iops,
        "client IOPS, during / without": during.iops / before.iops,
        "client p99 without resync, ms": before.p99_us / 1e3,
        "client p99 during resync, ms": during.p99_us / 1e3,
    }


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    options.require_space(work, 3 * args.size)
    return scenario.compare(f"Resync of {options.size_text(args.size)}", measure, args, builds, work)
