"""The requests that reach a pool's disk for each random 4 KiB write to a large volume with one replica.

The pool is XFS on a loop device. The writes go to one block in every 128 KiB. Those are written beforehand,
so the file system allocates nothing. Each count follows a warm-up with the same load. The cold cache holds a
sixteenth of the checksum table. Its log is merged about once for every 200,000 writes, so only the count at
the higher rate includes that.

The last figure is the share of a slow disk's 150 requests per second that a busy client gets. The kernel
limits reads and writes separately, so the share is at most the client's writes divided by both. Needs root.
"""

import argparse
from functools import partial
from pathlib import Path

from .. import fio, options, scenario
from ..cluster import STORAGE_NODES, Cluster
from ..options import GIB, KIB
from . import bottlenecks
from .disks import Disk, loop_disk

BLOCK, STRIDE = 4 * KIB, 128 * KIB
RATES = (150, 3000)
DISK_IOPS = 150
POOL = "counted"
# The size of the checksum cache, as a multiple of the table's.
CACHES = {"unchecked": 0, "warm": 2, "cold": 1 / 16}
TITLES = {"unchecked": "without checksums", "warm": "warm checksum cache", "cold": "cold checksum cache"}


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser, passes=1)
    add = parser.add_argument
    add("--caches", type=options.some_of(CACHES), default=list(CACHES), help=f"some of {','.join(CACHES)}")
    add("--size", type=options.size, default="32g", help="of the volume, at least 16g (default: 32g)")
    add("--warmup", type=options.count, default=15, help="seconds before each count (default: %(default)s)")
    add("--seconds", type=options.count, default=90, help="of each count (default: %(default)s)")


def filled(stor: Cluster, disk: Disk, size: int, checksums: bool) -> fio.Target:
    stor.ctl("pool", "create", POOL, "--node", STORAGE_NODES[0], "--dir", disk.mount)
    settings = ["--replicas", "1", "--pool", POOL, "--checksums", "on" if checksums else "off"]
    stor.ctl("volume", "create", "v", str(size), *settings)
    target = stor.attach("v")
    extent: fio.Options = {"size": size, "io_size": size // STRIDE * BLOCK}
    fio.run(target, {"rw": f"write:{STRIDE - BLOCK}", "bs": BLOCK, "iodepth": 32, **extent, "end_fsync": 1})
    return target


def measure(checksums: bool, args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    figures: scenario.Figures = {}
    with loop_disk(stor.dir / "disk", args.size + 8 * GIB) as disk:
        target = filled(stor, disk, args.size, checksums)

        def count(limit: fio.Options) -> tuple[float, float, float]:
            """Returns the client's rate, and the transfers and the flushes for each of its writes."""

            def write(seconds: int) -> fio.Result:
                job = fio.timed("randwrite", 4, 16, args.size, seconds)
                return fio.run(target, {**job, "blockalign": STRIDE, **limit})

            write(args.warmup)
            before, result, after = disk.counts(), write(args.seconds), disk.counts()
            transfers, flushes = (
                (new - old) / result.requests for old, new in zip(before, after, strict=True)
            )
            return result.iops, transfers, flushes

        for rate in RATES:
            names = (f"at {rate:,} per second: {name}" for name in ("reached", "reads and writes", "flushes"))
            figures.update(zip(names, count({"rate_iops": rate}), strict=True))
        with bottlenecks.slow_disks(stor, DISK_IOPS, disk.mount):
            iops, transfers, _ = count({})
        figures[f"share of {DISK_IOPS} requests per second"] = min(iops / DISK_IOPS, 1 / transfers)
    return figures


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    options.require_space(work, 2 * args.size // STRIDE * BLOCK)
    figures = {}
    for cache in args.caches:
        # The table has 1 KiB for each MiB.
        kib = round(args.size / KIB / KIB * CACHES[cache])
        settings = {"STOR_CHECKSUM_CACHE": f"{kib}Ki"} if kib else {}
        title = f"Disk requests for each write to {options.size_text(args.size)}, {TITLES[cache]}"
        figures[cache] = scenario.compare(
            title, partial(measure, kib > 0), args, builds, work, settings
        ).figures
    return options.Outcome(figures)
