"""A quickstart cluster on loopback: controllers c1 to c3, storage nodes s1 to s3 and the client node k1."""

import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from . import process
from .api import Api, ApiError, Object
from .fio import Options, Target
from .options import Build

CLIENT = "k1"
CONTROLLERS = ("c1", "c2", "c3")
STORAGE_NODES = ("s1", "s2", "s3")
POOL = "sp01"
PLAIN_DATA = {"STOR_PLAIN_DATA": "true"}
NO_POLLING = {"STOR_MAX_POLL_MICROSECONDS": "0"}
START_TIMEOUT = 180


class Cluster:
    """A running cluster. Apart from options, it uses only commands and files of the previous release."""

    def __init__(self, build: Build, directory: Path, settings: Mapping[str, str]) -> None:
        self.build, self.dir = build, directory
        # The user's variables may name another cluster.
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("STOR_")}
        self.env["STOR_DEVICE_DIR"] = str(directory / "devices")
        self.env.update(settings)
        self.api = Api(self.socket(CONTROLLERS[0]))

    def socket(self, controller: str) -> Path:
        return self.dir / controller / "api.sock"

    def ctl(self, *words: str | Path, timeout: int = 180) -> str:
        options = ["--url", f"unix:{self.socket(CONTROLLERS[0])}", "--timeout", f"{timeout}s", "--yes"]
        return process.run([self.build.programs / "storctl", *words, *options], self.env, timeout + 10)

    def pid(self, name: str) -> int:
        return int((self.dir / "run" / f"{name}.pid").read_text())

    def daemons(self) -> dict[str, int]:
        return {path.stem: self.pid(path.stem) for path in sorted((self.dir / "run").glob("*.pid"))}

    def engines(self) -> dict[str, int]:
        """Returns the pids of the engines by volume id."""
        files = self.dir.glob("*/engines/*/pid")
        return {path.parent.name: int(path.read_text().split()[0]) for path in files}

    def is_running(self, name: str) -> bool:
        return self.owns(self.pid(name))

    def owns(self, pid: int) -> bool:
        try:
            return os.fsencode(self.dir) in Path(f"/proc/{pid}/cmdline").read_bytes()
        except OSError:
            return False

    def stop_daemon(self, name: str, how: int = signal.SIGTERM) -> None:
        os.kill(self.pid(name), how)
        process.wait_for(f"{name} to exit", lambda: not self.is_running(name), process.STOP_TIMEOUT, 0.01)

    def start_daemon(self, name: str) -> None:
        process.run([self.dir / "run" / f"{name}.start"], self.env)

    @contextmanager
    def frozen(self, name: str) -> Iterator[None]:
        """Suspends a daemon. Its connections stay open but silent, as when its machine loses power."""
        pid = self.pid(name)
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    def allow_large_volumes(self) -> None:
        for node in STORAGE_NODES:
            self.api.raw("PATCH", f"/pools/{POOL}/nodes/{node}", {"overprovision": 1000})

    def replica_states(self, name: str) -> list[str]:
        return [replica["state"] for replica in self.volume(name)["replicas"]]

    def volume(self, name: str) -> Object:
        return self.api.get(f"/volumes/{name}")

    def create(
        self, name: str, size: int, replicas: int = 2, encrypted: bool = False, checksums: bool = True
    ) -> None:
        options: list[str | Path] = [] if checksums else ["--checksums", "off"]
        if encrypted:
            key = self.dir / CLIENT / "keys" / name
            key.parent.mkdir(parents=True, exist_ok=True)
            key.write_bytes(os.urandom(32))
            options += ["--encrypt", "--key-file", key]
        self.ctl("volume", "create", name, str(size), "--replicas", str(replicas), *options)

    def attach(self, name: str, node: str = CLIENT, label: str = "", force: bool = False) -> Target:
        """Attaches a volume as an NBD export. Its servers are its engine and all daemons."""
        self.ctl("volume", "attach", name, "--node", node, "--transport", "socket", *["--force"] * force)
        volume = self.volume(name)
        options = {"ioengine": "nbd", "uri": volume["attachments"][0]["nbd_uri"]}
        return self.target(label or f"{self.build.name}, volume {name}", options, volume)

    def target(self, label: str, options: Options, volume: Object) -> Target:
        engine = self.engines()[volume["id"]]
        return Target(label, options, [*self.daemons().values(), engine], engines=[engine])

    @contextmanager
    def device(self, name: str, label: str) -> Iterator[Target]:
        """Attaches a volume as a kernel device, with the first transport that works."""
        self.ctl("volume", "attach", name, "--node", CLIENT)
        try:
            volume = self.volume(name)
            attachment = volume["attachments"][0]
            if not Path(attachment.get("device", "")).is_block_device():
                raise process.Failure("this machine has no ublk, nbd or fuse device; select other --jobs")
            process.note(f"{label}: volume {name} uses {attachment['transport']}")
            options: Options = {"ioengine": "libaio", "direct": 1, "filename": attachment["device"]}
            yield self.target(label, options, volume)
        finally:
            self.ctl("volume", "detach", name)

    def is_ready(self) -> bool:
        try:
            pools = self.api.get("/pools")["items"]
        except ApiError:
            return False
        return [pool["state"] for pool in pools] == ["ready"] * len(STORAGE_NODES)

    def kill_remaining(self) -> None:
        """Kills the processes in the pid files that the quickstart has not stopped."""
        for pid in [*self.engines().values(), *self.daemons().values()]:
            with suppress(OSError):
                if self.owns(pid):
                    os.kill(pid, signal.SIGKILL)


@contextmanager
def start(
    build: Build, work: Path, settings: Mapping[str, str] | None = None, controllers: int = len(CONTROLLERS)
) -> Iterator[Cluster]:
    """Runs a new cluster until the block ends, and then deletes it. `settings` are environment variables."""
    # The name is short because the path of a unix socket has at most 107 bytes.
    with TemporaryDirectory(prefix="", dir=work) as parent:
        cluster = Cluster(build, Path(parent) / "c", settings or {})
        log = Path(parent) / "quickstart.log"
        command: process.Command = [build.programs / "storctl", "quickstart", "--empty", "--dir", cluster.dir]
        command = [*command, "--controllers", str(controllers)]
        try:
            with process.daemon(command, log, cluster.env, signal.SIGINT) as child, closing(cluster.api):

                def is_ready() -> bool:
                    process.require_running(child, log)
                    return cluster.is_ready()

                process.wait_for(f"the cluster of {build.name}", is_ready, START_TIMEOUT)
                yield cluster
        finally:
            cluster.kill_remaining()
