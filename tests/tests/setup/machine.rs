//! Fake machines. Each has its own root directory, loopback address, ports and system tools.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use stor_tests::cluster::built;
use stor_tests::ports::Ports;
use stor_tests::{leftovers, process};

/// Every system tool. It logs its call to `calls`, and fails if the file `fail` has that line.
const TOOL: &str = r#"#!/bin/sh
PATH=/usr/bin:/bin root=$STOR_TEST_ROOT call="${0##*/} $*"
echo "$call" >>"$root/calls"
if grep -qsxF "$call" "$root/fail"; then echo "injected failure" >&2; exit 1; fi
case $call in
"id -u stor") test -e "$root/user" ;;
useradd*) touch "$root/user" ;;
"ip -json address show") cat "$root/addresses" ;;
systemctl\ *start\ stor-*.service)
  program=${2%.service}
  pid=$(cat "$root/$program.pid" 2>/dev/null)
  runs() { grep -qsF "$root" "/proc/${pid:-0}/cmdline"; }
  if runs && [ "$1" = start ]; then exit 0; fi
  while runs; do kill "$pid"; sleep 0.1; done
  cd "$root" || exit 1
  STOR_DEVICE_DIR=$root/dev STOR_TRANSPORTS=socket \
    "$PROGRAMS/$program" run --config "$root/etc/stor/${program#stor-}.toml" >>"$root/$program.log" 2>&1 &
  echo $! >"$root/$program.pid" ;;
esac
"#;

/// Up to five machines. Dropping it kills their daemons.
pub(super) struct Site {
    root: PathBuf,
    ports: Ports,
}

impl Site {
    pub(super) fn new() -> anyhow::Result<Self> {
        Ok(Self {
            ports: Ports::reserve()?,
            root: leftovers::new_root()?,
        })
    }

    /// Creates the machine with the host name `NNUMBER.example.com` and the address `127.0.0.NUMBER`.
    pub(super) fn machine(&self, number: u16) -> anyhow::Result<Machine> {
        let machine = Machine {
            root: self.root.join(number.to_string()),
            port: self.ports.get((number - 1) * 3),
        };
        machine.write("bin/tool", TOOL)?;
        fs::set_permissions(machine.path("bin/tool"), fs::Permissions::from_mode(0o755))?;
        for tool in ["systemctl", "id", "useradd", "ip", "modprobe", "docker", "podman"] {
            std::os::unix::fs::symlink("tool", machine.path("bin").join(tool))?;
        }
        machine.write("proc/sys/kernel/hostname", &format!("N{number}.example.com\n"))?;
        let address = format!(r#"{{"local":"127.0.0.{number}","prefixlen":8,"scope":"global"}}"#);
        machine.write(
            "addresses",
            &format!(r#"[{{"ifname":"eth0","addr_info":[{address}]}}]"#),
        )?;
        fs::create_dir_all(machine.path("usr/share/stor"))?;
        let units = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/systemd");
        std::os::unix::fs::symlink(units, machine.path("usr/share/stor/systemd"))?;
        Ok(machine)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        leftovers::remove(&self.root);
        // The state directories are too long for socket paths, so each satellite has created one in /run.
        for number in 1..=5 {
            let state = self.root.join(format!("{number}/var/lib/stor/satellite"));
            let hash = blake3::hash(state.as_os_str().as_encoded_bytes()).to_hex();
            _ = fs::remove_dir(Path::new("/run/stor").join(hash.get(..12).unwrap_or_default()));
        }
    }
}

pub(super) struct Machine {
    root: PathBuf,
    /// The peer port.
    pub(super) port: u16,
}

impl Machine {
    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    /// The content of a file; empty if it does not exist.
    pub(super) fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_default()
    }

    pub(super) fn write(&self, path: &str, content: &str) -> anyhow::Result<()> {
        let path = self.path(path);
        fs::create_dir_all(path.parent().context("no parent")?)?;
        Ok(fs::write(path, content)?)
    }

    /// Runs a shell line with root's strictest umask and checks its exit status. Returns its standard output
    /// if it succeeds, and otherwise its standard error.
    pub(super) fn expect(&self, status: i32, line: &str) -> anyhow::Result<String> {
        let storctl = built("storctl")?;
        let programs = storctl.parent().context("no parent")?;
        let socket = self.path("var/lib/stor/controller/api.sock");
        let output = Command::new("/bin/sh")
            .args(["-c", &format!("umask 077; {line}")])
            .env_clear()
            .env("PATH", programs)
            .env("PROGRAMS", programs)
            .env("STOR_URL", format!("unix:{}", socket.display()))
            .env("STOR_TEST_ROOT", &self.root)
            .env("STOR_TEST_PORT", self.port.to_string())
            .stdin(Stdio::null())
            .output()?;
        let (stdout, stderr) = (
            String::from_utf8(output.stdout)?,
            String::from_utf8(output.stderr)?,
        );
        ensure!(
            output.status.code() == Some(status),
            "`{line}`: {}\n{stdout}{stderr}{}{}",
            output.status,
            self.read("stor-controller.log"),
            self.read("stor-satellite.log")
        );
        Ok(if status == 0 { stdout } else { stderr })
    }

    pub(super) fn fails(&self, status: i32, line: &str, message: &str) -> anyhow::Result<()> {
        let error = self.expect(status, line)?;
        ensure!(error.contains(message), "`{line}`: {error}");
        Ok(())
    }

    /// Runs `storctl init` and returns the join line, with the token on its standard input.
    pub(super) fn init(&self, options: &str) -> anyhow::Result<String> {
        let output = self.expect(0, &format!("storctl init {options}"))?;
        let lines = output.lines().map(str::trim);
        let lines: Vec<&str> = lines.filter(|line| line.starts_with("storctl join ")).collect();
        let [line] = lines[..] else {
            anyhow::bail!("not exactly one join line: {output}");
        };
        let token = output
            .split_whitespace()
            .find(|word| word.starts_with("storapi1-"))
            .context("no token")?;
        ensure!(!line.contains(token), "the token is an argument");
        Ok(format!("echo {token} | {line}"))
    }

    /// One line with the given fields for each object that `command` lists, sorted.
    pub(super) fn list(&self, command: &str, fields: &[&str]) -> anyhow::Result<Vec<String>> {
        let page: Value = serde_json::from_str(&self.expect(0, &format!("storctl {command} -o json"))?)?;
        let items = page.get("items").and_then(Value::as_array).context("no items")?;
        let line = |item: &Value| {
            let values = fields
                .iter()
                .map(|field| item[field].to_string().replace('"', ""));
            values.collect::<Vec<_>>().join(" ")
        };
        let mut lines: Vec<String> = items.iter().map(line).collect();
        lines.sort();
        Ok(lines)
    }

    pub(super) fn kill(&self, program: &str) -> anyhow::Result<()> {
        process::kill(self.read(&format!("{program}.pid")).trim().parse()?, &self.root)
    }

    /// The names in `/etc/stor`, sorted.
    pub(super) fn configuration_files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.path("etc/stor"))
            .into_iter()
            .flatten()
            .flatten();
        let mut names: Vec<String> = entries
            .map(|entry| entry.file_name().to_string_lossy().into())
            .collect();
        names.sort();
        names
    }
}
