"""Reads on a node that has a replica, against reads on a client node.

The volumes take turns in short runs. All nodes share one machine, so the figures show the saved CPU time but
no saved network latency.
"""

import argparse
from contextlib import ExitStack
from pathlib import Path

from .. import cluster, fio, options, paired
from ..process import Failure
from . import comparison, workloads

JOBS = "randread-1,randread-32,read-16"


def add_options(parser: argparse.ArgumentParser) -> None:
    paired.add_options(parser)
    add = parser.add_argument
    add("--size", type=options.size, default="256m", help="default: 256m")
    add("--jobs", type=workloads.jobs, default=JOBS, help="default: %(default)s")
    add("--plain", action="store_true", help="send volume data without TLS")


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    if any(job.access != "socket" for job in args.jobs):
        raise Failure("--jobs: this scenario has no kernel device; leave out pgbench and the device- jobs")
    options.require_space(work, 4 * len(builds) * args.size)
    with ExitStack() as stack:
        targets = []
        for build in builds:
            stor = stack.enter_context(
                cluster.start(build, work, cluster.PLAIN_DATA if args.plain else None, controllers=1)
            )
            for place in ("local", "remote"):
                stor.create(place, args.size)
                # The last replica, because an engine without a preference may read from the first.
                node = stor.volume(place)["replicas"][-1]["node"] if place == "local" else cluster.CLIENT
                targets.append(stor.attach(place, node, f"{build.name}, {place}"))
                fio.fill(targets[-1], args.size)
        results = {job.name: job.compare(args, targets) for job in args.jobs}
    pairs = [(f"{build.name}, local", f"{build.name}, remote") for build in builds]
    pairs += [(targets[0].name, other.name) for other in targets[2:]]
    return options.Outcome(comparison.report(results, pairs))
