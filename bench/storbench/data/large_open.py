"""Time and memory to open a very large replica, and the stall of another volume meanwhile.

A small volume on the same nodes is written at depth 1 while the large one is created, attached and written
once. Then a storage node is restarted, which opens its replicas again. The size is reduced to what the file
system allows.
"""

import argparse
import os
import tempfile
import time
from pathlib import Path

from .. import fio, options, process, scenario
from ..cluster import STORAGE_NODES, Cluster
from ..options import GIB, MIB

SMALL = 64 * MIB
# Longer than any run of this scenario, which stops the load itself.
LOAD_SECONDS = 3600
TIMEOUT = 180


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser)
    parser.add_argument("--size", type=options.size, default="16t", help="default: 16t")


def largest_file(work: Path, size: int) -> int:
    with tempfile.TemporaryFile(dir=work) as file:
        while size > GIB:
            try:
                os.truncate(file.fileno(), size)
                break
            except OSError:
                size -= GIB
    return size


def restart(stor: Cluster, volume: str) -> tuple[float, float]:
    """Restarts a node. Returns the seconds until it reports the volume's replica, and its peak MiB."""
    node = STORAGE_NODES[0]
    stor.stop_daemon(node)
    process.wait_for(f"{node} to be offline", lambda: "offline" in stor.replica_states(volume), TIMEOUT)
    stor.start_daemon(node)

    def is_open() -> bool:
        # Only a node that has opened a replica reports its allocated space.
        replicas = stor.volume(volume)["replicas"]
        return all(replica["state"] == "in-sync" and replica["allocated_bytes"] for replica in replicas)

    seconds = process.wait_for(f"{node} to open {volume}", is_open, TIMEOUT, 0.02)
    return seconds, process.resident_mib(stor.pid(node), peak=True)


def measure(args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    stor.allow_large_volumes()
    figures: scenario.Figures = {}
    stor.create("small", SMALL, len(STORAGE_NODES))
    small = stor.attach("small")
    fio.fill(small, SMALL)
    quiet = fio.run(small, fio.timed("randwrite", 4, 1, SMALL, 3))
    nodes = [stor.pid(node) for node in STORAGE_NODES]
    for pid in nodes:
        process.reset_peak_memory(pid)
    before = {pid: process.resident_mib(pid) for pid in nodes}

    with fio.start(small, fio.timed("randwrite", 4, 1, SMALL, LOAD_SECONDS)) as load:
        time.sleep(1)
        start = time.monotonic()
        stor.create("large", args.size, len(STORAGE_NODES))
        created = time.monotonic()
        large = stor.attach("large")
        figures["create, s"], figures["attach, s"] = created - start, time.monotonic() - created
        figures["first write, ms"] = fio.fill(large, MIB).max_us / 1e3
        time.sleep(1)
        figures["other volume: longest write meanwhile, ms"] = load.stop().max_us / 1e3
    figures["other volume: longest write before, ms"] = quiet.max_us / 1e3
    for name, peak in (("added", False), ("added at the peak", True)):
        added = (process.resident_mib(pid, peak) - before[pid] for pid in nodes)
        figures[f"storage node: MiB {name}"] = max(added)
    figures["engine: MiB at the peak"] = process.resident_mib(
        stor.engines()[stor.volume("large")["id"]], True
    )

    for volume in ("small", "large"):
        stor.ctl("volume", "detach", volume)
    figures["node restart, s"], figures["node restart, MiB at the peak"] = restart(stor, "large")
    return figures


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    args.size = largest_file(work, args.size)
    return scenario.compare(f"Opening a replica of {args.size / GIB:,g} GiB", measure, args, builds, work)
