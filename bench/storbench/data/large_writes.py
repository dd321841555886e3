"""Random 4 KiB writes over a large range, against the same writes in a small range.

The large range has one block in each MiB, and the small range has the same number of adjacent blocks. All are
written beforehand, so the jobs allocate nothing and need little disk space. Each job follows a warm-up with
the same writes. The raw disk runs both jobs too, to show what the file system and the disk contribute.
"""

import argparse
from pathlib import Path

from .. import fio, options, scenario
from ..cluster import Cluster
from ..options import KIB, MIB
from . import peers

BLOCK = 4 * KIB


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser)
    add = parser.add_argument
    add("--size", type=options.size, default="64g", help="of the large range (default: 64g)")
    add("--depths", type=options.counts, default="1,32", help="default: 1,32")
    add("--warmup", type=options.count, default=30, help="seconds before each job (default: 30)")
    add("--seconds", type=options.count, default=15, help="of each job (default: 15)")


def measure_range(args: argparse.Namespace, target: fio.Target, stride: int, warmup: int) -> list[fio.Result]:
    """Writes one block in every `stride` bytes, and returns a result for each depth."""
    blocks = args.size // MIB
    size = blocks * stride
    pattern = f"write:{stride - BLOCK}" if stride > BLOCK else "write"
    extent: fio.Options = {"size": size, "io_size": blocks * BLOCK}
    fio.run(target, {"rw": pattern, "bs": BLOCK, "iodepth": 32, **extent, "end_fsync": 1})

    def job(depth: int, seconds: int) -> fio.Result:
        return fio.run(target, {**fio.timed("randwrite", 4, depth, size, seconds), "blockalign": stride})

    results = []
    for depth in args.depths:
        job(depth, warmup)
        results.append(job(depth, args.seconds))
    return results


def measure(args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    stor.allow_large_volumes()
    got, raw = {}, {}
    # The small range is first, because the large one leaves dirty regions to clean.
    for name, stride in (("small", BLOCK), ("large", MIB)):
        with peers.raw(stor.dir, args.size) as disk:
            raw[name] = measure_range(args, disk, stride, warmup=1)
        stor.create(name, args.size)
        got[name] = measure_range(args, stor.attach(name), stride, args.warmup)
    figures: scenario.Figures = {}
    for index, depth in enumerate(args.depths):
        for name, results in got.items():
            figures[f"depth {depth}, {name}: IOPS"] = results[index].iops
            figures[f"depth {depth}, {name}: server µs"] = results[index].server_us
        for suffix, of in (("", got), (", raw disk", raw)):
            figures[f"depth {depth}: IOPS, large / small{suffix}"] = (
                of["large"][index].iops / of["small"][index].iops
            )
    return figures


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    small = args.size // MIB * BLOCK
    options.require_space(work, 6 * small)
    title = f"Random writes over {options.size_text(args.size)} and over {options.size_text(small)}"
    return scenario.compare(title, measure, args, builds, work)
