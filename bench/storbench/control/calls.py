"""Requests that the control-plane benchmarks share: finding the leader, bulk requests and idle CPU time."""

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Event

from .. import process
from ..api import Api, ApiError
from ..cluster import CONTROLLERS, Cluster

CONNECTIONS = 16
RETRY_TIMEOUT = 120


def leader(stor: Cluster) -> str:
    """Waits for a leader, and returns its name."""
    names: list[str] = []

    def is_known() -> bool:
        controllers = stor.api.get("/controllers")["items"]
        names.extend(controller["name"] for controller in controllers if controller["role"] == "leader")
        return bool(names)

    process.wait_for("a leader", lambda: despite_overload(is_known), RETRY_TIMEOUT)
    return names[0]


def despite_overload(request: Callable[[], object]) -> bool:
    """Returns whether the request's result is true. A failure that a retry may overcome counts as false."""
    try:
        return bool(request())
    except ApiError as error:
        if error.status in (0, 503, 504) or error.code in ("busy", "changed"):
            return False
        raise


def in_parallel(stor: Cluster, items: Sequence[int], request: Callable[[Api, int], object]) -> None:
    """Calls `request` for each item until its result is true, on several connections to the leader."""
    socket, cancelled = stor.socket(leader(stor)), Event()

    def complete(api: Api, item: int) -> None:
        def is_done() -> bool:
            return cancelled.is_set() or despite_overload(lambda: request(api, item))

        process.wait_for("a request to succeed", is_done, RETRY_TIMEOUT, 0.5)

    def work(first: int) -> None:
        with closing(Api(socket)) as api:
            try:
                for item in items[first::CONNECTIONS]:
                    complete(api, item)
            except process.Failure:
                cancelled.set()
                raise

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        try:
            list(pool.map(work, range(CONNECTIONS)))
        finally:
            cancelled.set()


def all_healthy(api: Api, volumes: int) -> bool:
    return despite_overload(lambda: api.get("/status")["volumes"].get("healthy", 0) == volumes)


def roles(stor: Cluster) -> dict[str, list[int]]:
    """Returns the pids of the cluster's daemons by role."""
    leading, daemons = leader(stor), stor.daemons()
    return {
        "leader": [daemons[leading]],
        "followers": [daemons[name] for name in CONTROLLERS if name != leading],
        "satellites": [pid for name, pid in daemons.items() if name not in CONTROLLERS],
    }


def cpu_during(pids: Mapping[str, list[int]], action: Callable[[], object]) -> dict[str, float]:
    """Returns the CPU seconds of each role."""
    before = {role: process.cpu_seconds(of_role) for role, of_role in pids.items()}
    action()
    return {role: process.cpu_seconds(of_role) - before[role] for role, of_role in pids.items()}


def idle_cores(pids: Mapping[str, list[int]], seconds: int) -> dict[str, float]:
    return {role: cpu / seconds for role, cpu in cpu_during(pids, lambda: time.sleep(seconds)).items()}
