"""Time to add a replica to a volume that holds 4 MiB, for a small and a large volume.

The data is in four pieces, spread evenly over the volume. The volume is attached and idle.
"""

import argparse
from pathlib import Path

from .. import fio, options, process, scenario
from ..cluster import Cluster
from ..options import GIB, MIB, size_text

PIECES = 4


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser)
    parser.add_argument("--size", type=options.size, default="1t", help="of the large volume (default: 1t)")
    parser.add_argument("--timeout", type=options.count, default=60, help="seconds (default: 60)")


def rebuild_seconds(stor: Cluster, name: str, size: int, timeout: int) -> float | None:
    stor.create(name, size, replicas=1)
    target = stor.attach(name)
    for piece in range(PIECES):
        fio.run(
            target, {"rw": "write", "bs": MIB, "size": MIB, "offset": size // MIB * piece // PIECES * MIB}
        )
    stor.api.post(f"/volumes/{name}/replicas", {})
    return process.time_until(
        "the rebuild", lambda: stor.replica_states(name) == ["in-sync"] * 2, timeout, 0.05
    )


def measure(args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    stor.allow_large_volumes()
    small = rebuild_seconds(stor, "small", GIB, args.timeout)
    large = rebuild_seconds(stor, "large", args.size, args.timeout)
    return {
        f"small volume ({size_text(GIB)}), s": small,
        f"large volume ({size_text(args.size)}), s": large,
        "large / small": scenario.quotient(large, small),
    }


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    return scenario.compare(f"Rebuild of 4 MiB; - is over {args.timeout} s", measure, args, builds, work)
