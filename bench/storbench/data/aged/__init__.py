"""The cost of each feature on a volume that has lived for a year, and on a fresh one with as much data.

The aged volume has got each of its blocks in a scattered write of its own. It has snapshots with more such
writes between them, and clones. The fresh one was written in order. Both have two replicas, in pools on
loop devices. Another volume has a long history of backups, in MinIO with 20 ms of latency. The part `costs`
measures discards and transfers. Needs root, and minio for the part `backups`.
"""

import argparse
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from ... import options, scenario
from ...cluster import POOL, STORAGE_NODES, Cluster
from ...options import GIB
from ..disks import PACKAGES, Disk, loop_disk
from . import backups, costs, volume

PARTS: dict[str, Callable[[argparse.Namespace, Cluster, list[Disk]], scenario.Figures]] = {
    "volume": volume.measure,
    "backups": backups.measure,
    "costs": costs.measure,
}


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser, passes=1)
    add = parser.add_argument
    add("--parts", type=options.some_of(PARTS), default=list(PARTS), help=f"some of {','.join(PARTS)}")
    add("--file-system", choices=PACKAGES, default="xfs", help="of the pools (default: %(default)s)")
    add("--features", type=options.some_of(volume.FEATURES), default=list(volume.FEATURES))
    for name, default, text in (
        ("writes", 1 << 20, "scattered writes of 4 KiB, which fill the volume"),
        ("between", 2000, "writes between two snapshots"),
        ("snapshots", 35, "snapshots"),
        ("clones", 20, "clones"),
        ("backups", 300, "backups"),
    ):
        add(f"--{name}", type=options.count, default=default, help=f"{text} (default: %(default)s)")


def measure(args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    with ExitStack() as stack:
        disks = []
        for node in STORAGE_NODES:
            disks.append(
                stack.enter_context(loop_disk(stor.dir / f"{node}-disk", 200 * GIB, args.file_system))
            )
            stor.ctl("pool", "create", "aged", "--node", node, "--dir", disks[-1].mount)
            stor.ctl("pool", "delete", POOL, "--node", node)
        return {name: value for part in args.parts for name, value in PARTS[part](args, stor, disks).items()}


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    options.require_space(work, 8 * args.writes * volume.BLOCK)
    title = f"Aged and fresh volumes on {args.file_system}; - has failed"
    return scenario.compare(title, measure, args, builds, work)
