"""The longest write while `storctl engine upgrade` and `storctl engine rollback` replace a volume's engine.

One volume with two replicas is written at depth 1 through an NBD socket, which stays connected. The satellite
restarts with another build ID, so the old and the new engine are the same program.
"""

import argparse
import time
from dataclasses import replace
from pathlib import Path

from .. import fio, options, process, scenario
from ..cluster import CLIENT, Cluster
from ..options import MIB

SIZE = 64 * MIB
COMMANDS = {
    "no change": ["list"],
    "upgrade": ["upgrade", "--canary", "0", "--soak", "0s"],
    "rollback": ["rollback"],
}


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser)


def measure(_args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    stor.create("written", SIZE)
    # The processes change, so their CPU time cannot be measured.
    target = replace(stor.attach("written"), servers=[], engines=[])
    fio.fill(target, SIZE)
    stor.stop_daemon(CLIENT)
    stor.env["STOR_TEST_BUILD_ID"] = "next"
    stor.start_daemon(CLIENT)
    process.wait_for(
        "the engine to be outdated", lambda: "written" in stor.ctl("engine", "list", "--outdated"), 60
    )
    figures: scenario.Figures = {}
    for name, words in COMMANDS.items():
        before = stor.engines()
        with fio.start(target, fio.timed("randwrite", 4, 1, SIZE, 600)) as writes:
            time.sleep(2)
            stor.ctl("engine", *words)
            time.sleep(1)
            figures[f"longest write, {name}, ms"] = writes.stop().max_us / 1e3
        if name != "no change" and stor.engines() == before:
            raise process.Failure(f"the {name} did not replace the engine")
    return figures


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    return scenario.compare("An engine is replaced", measure, args, builds, work)
