"""The pause of a forced attach, after the death of a node with the engine and one of three replicas.

The node's satellite and engine are suspended with SIGSTOP just after a client has written. The time runs
from then until the first write on another node has completed.
"""

import argparse
import os
import signal
import time
from contextlib import closing
from pathlib import Path

from .. import fio, nbd, options, scenario
from ..cluster import STORAGE_NODES, Cluster
from ..options import MIB

SIZE = 64 * MIB
NAME = "taken"


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser)


def measure(_args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    dead, successor, _ = STORAGE_NODES
    stor.create(NAME, SIZE, replicas=3)
    # The regions stay dirty for seconds after the last write.
    fio.fill(stor.attach(NAME, dead), SIZE)
    engine = stor.engines()[stor.volume(NAME)["id"]]
    os.kill(engine, signal.SIGSTOP)
    try:
        with stor.frozen(dead):
            start = time.monotonic()
            with closing(nbd.Client(stor.attach(NAME, successor, force=True))) as client:
                client.request(nbd.WRITE, 0)
            pause = time.monotonic() - start
            # For bench/failover.
            print(f"pause\tattach\t{pause:.1f}")
            return {"first write, s": pause}
    finally:
        os.kill(engine, signal.SIGKILL)


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    return scenario.compare("A node dies with its engine and a replica", measure, args, builds, work)
