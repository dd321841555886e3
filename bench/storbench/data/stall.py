"""The longest I/O stall when a storage node goes silent.

One volume is written and another is read, at depth 1 and with two replicas each. A node that has a replica of
both is suspended with SIGSTOP. A stall cannot be longer than the suspension.
"""

import argparse
import time
from contextlib import nullcontext
from pathlib import Path

from .. import fio, options, scenario
from ..cluster import Cluster
from ..control import calls
from ..options import MIB

SIZE = 64 * MIB


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser)
    parser.add_argument("--seconds", type=options.count, default=8, help="of the suspension (default: 8)")
    parser.add_argument("--leader", action="store_true", help="suspend the leader with the node")


def measure(args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    targets, nodes = [], []
    for name in ("written", "read"):
        stor.create(name, SIZE)
        targets.append(stor.attach(name))
        fio.fill(targets[-1], SIZE)
        nodes.append({replica["node"] for replica in stor.volume(name)["replicas"]})
    runtime = args.seconds + 60
    with (
        fio.start(targets[0], fio.timed("randwrite", 4, 1, SIZE, runtime)) as writes,
        fio.start(targets[1], fio.timed("randread", 4, 1, SIZE, runtime)) as reads,
    ):
        time.sleep(2)
        leader = stor.frozen(calls.leader(stor)) if args.leader else nullcontext()
        # Two pairs of three nodes always have one in common.
        with leader, stor.frozen(min(nodes[0] & nodes[1])):
            time.sleep(args.seconds)
        return {"longest write, s": writes.stop().max_us / 1e6, "longest read, s": reads.stop().max_us / 1e6}


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    return scenario.compare(f"A storage node is silent for {args.seconds} s", measure, args, builds, work)
