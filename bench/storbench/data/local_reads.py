"""Reads on a node that has a replica, against reads on a client node.

All nodes share one machine, so the figures show the saved CPU time but no saved network latency.
"""

import argparse
from pathlib import Path

from .. import fio, options, scenario
from ..cluster import CLIENT, Cluster
from .jobs import Job

JOBS = (Job("randread", 4, 1), Job("randread", 4, 32), Job("read", 128, 16))


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser)
    parser.add_argument("--seconds", type=options.count, default=10, help="of each job (default: 10)")
    parser.add_argument("--size", type=options.size, default="1g", help="default: 1g")


def measure(args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    targets = {}
    for place in ("remote", "local"):
        stor.create(place, args.size)
        # The last replica, because an engine without a preference may read from the first.
        node = stor.volume(place)["replicas"][-1]["node"] if place == "local" else CLIENT
        targets[place] = stor.attach(place, node)
        fio.fill(targets[place], args.size)
    figures: scenario.Figures = {}
    for job in JOBS:
        settings = fio.timed(job.pattern, job.block_kib, job.depth, args.size, args.seconds)
        got = {place: fio.run(target, settings) for place, target in targets.items()}
        for place, result in got.items():
            figures[f"{job.name}, {place}: IOPS"] = result.iops
            figures[f"{job.name}, {place}: server µs"] = result.server_us
        figures[f"{job.name}: server µs, local / remote"] = got["local"].server_us / got["remote"].server_us
    return figures


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    options.require_space(work, 4 * args.size)
    return scenario.compare("Reads from a local replica", measure, args, builds, work)
