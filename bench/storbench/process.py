"""Child processes: running them with deadlines, and reading their CPU time and memory."""

import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

Command = Sequence[str | Path]
STOP_TIMEOUT = 90


class Failure(Exception):
    """An error that ends the benchmark. Its text is for the user."""


class Timeout(Failure):
    """A condition was not met in time."""


def note(text: str) -> None:
    """Reports progress. Standard output has only the results."""
    print(text, file=sys.stderr, flush=True)


def require(program: str, package: str) -> None:
    if not shutil.which(program):
        raise Failure(f"{program} is missing (apt-get install {package})")


def run(command: Command, env: Mapping[str, str] | None = None, timeout: float = 180) -> str:
    """Runs a command to its end and returns its output."""
    text = " ".join(map(str, command))
    try:
        done = subprocess.run(
            command,
            env=env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise Timeout(f"{text}: not finished after {timeout:g} s") from None
    if done.returncode:
        raise Failure(f"{text}: exit status {done.returncode}\n{done.stderr[-2000:]}")
    return done.stdout


def wait_for(what: str, condition: Callable[[], object], timeout: float, interval: float = 0.1) -> float:
    """Polls until `condition` is true, and returns the seconds that this took."""
    start = time.monotonic()
    while not condition():
        if time.monotonic() - start > timeout:
            raise Timeout(f"timed out after {timeout:g} s waiting for {what}")
        time.sleep(interval)
    return time.monotonic() - start


def time_until(what: str, condition: Callable[[], object], timeout: float, interval: float) -> float | None:
    """Like `wait_for`, for a measurement that a slow build may not finish. Returns None in that case."""
    try:
        return wait_for(what, condition, timeout, interval)
    except Timeout as error:
        note(str(error))
        return None


@contextmanager
def daemon(
    command: Command, log: Path, env: Mapping[str, str] | None = None, stop: int = signal.SIGTERM
) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a server until the block ends. It has its own session, so Ctrl-C stops the servers in order."""
    with log.open("ab") as output:
        child = subprocess.Popen(
            command, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
    try:
        yield child
    finally:
        child.send_signal(stop)
        with suppress(subprocess.TimeoutExpired):
            child.wait(STOP_TIMEOUT)
        child.kill()
        child.wait()


def require_running(child: subprocess.Popen[bytes], log: Path) -> None:
    if child.poll() is not None:
        raise Failure(f"{log.stem} exited with status {child.returncode}:\n{log.read_text()[-2000:]}")


def cpu_seconds(pids: Iterable[int]) -> float:
    """Returns the user and system time of all threads of the processes."""
    total = 0.0
    for pid in pids:
        try:
            # The clock that clock_getcpuclockid(3) returns. /proc counts only in steps of 10 ms.
            total += time.clock_gettime(~pid << 3 | 2)
        except OSError:
            raise Failure(f"process {pid} exited during the measurement") from None
    return total


def reset_peak_memory(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def resident_mib(pid: int, peak: bool = False) -> float:
    return status_mib(pid, "VmHWM:" if peak else "VmRSS:")


def private_mib(pid: int) -> float:
    """Returns the resident memory that no file backs."""
    return status_mib(pid, "RssAnon:") + status_mib(pid, "RssShmem:")


def status_mib(pid: int, field: str) -> float:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(field):
            return int(line.split()[1]) / 1024
    raise Failure(f"process {pid} exited during the measurement")
