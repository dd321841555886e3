//! The systemd units of the daemons, and what they need on the machine.
//!
//! The plain units are installed with the programs. The container units are copied from `share/stor/systemd`
//! to `/etc`, where they take precedence and can be edited.

use std::fmt;
use std::path::PathBuf;

use clap::ValueEnum;
use serde::Serialize;

use super::host::{self, Host};
use super::state::State;
use crate::error::{Exit, Failure};
use crate::output::note;

pub(super) const CONTROLLER: &str = "stor-controller.service";
pub(super) const SATELLITE: &str = "stor-satellite.service";
pub(super) const BACKUP_TIMER: &str = "stor-backup.timer";
const ENGINES: &str = "stor-engines.service";
const SATELLITE_QUADLET: &str = "stor-satellite.container";

const UNIT_DIR: &str = "/etc/systemd/system";
const QUADLET_DIR: &str = "/etc/containers/systemd";
/// Where the package and the tarball put the container units.
const SOURCE_DIRS: [&str; 2] = ["/usr/share/stor/systemd", "/usr/local/share/stor/systemd"];

const INSTALL_HELP: &str = "install the package or the tarball, as in docs/install/packages.md";

/// How systemd runs the daemons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Runtime {
    /// Directly
    Systemd,
    /// In Docker containers
    Docker,
    /// In Podman containers
    Podman,
}

impl fmt::Display for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Systemd => "systemd",
            Self::Docker => "docker",
            Self::Podman => "podman",
        })
    }
}

/// A container unit that is not installed yet.
#[derive(Debug)]
pub(super) struct MissingUnit {
    path: PathBuf,
    content: String,
}

impl Runtime {
    /// The runtime that the machine uses, or else the requested one.
    pub(super) fn resolve(host: &Host, state: &State, requested: Option<Self>) -> Result<Self, Failure> {
        let unit_path = host.path(UNIT_DIR).join(SATELLITE);
        let quadlet_path = host.path(QUADLET_DIR).join(SATELLITE_QUADLET);
        // A unit in /etc overrides a quadlet.
        let (installed, evidence) = match host::read(&unit_path)? {
            Some(unit) if unit.contains("docker run") => (Self::Docker, unit_path),
            Some(_) => (Self::Systemd, unit_path),
            None if quadlet_path.exists() => (Self::Podman, quadlet_path),
            None if state.node.is_some() => (Self::Systemd, host.path(host::SATELLITE_DIR)),
            None => return Ok(requested.unwrap_or(Self::Systemd)),
        };
        match requested {
            Some(other) if other != installed => Err(Failure::new(
                Exit::Conflict,
                format!("this machine is set up for the runtime {installed}, not {other}"),
            )
            .detail(format!("{} exists.", evidence.display()))
            .help(format!(
                "omit --runtime, or replace the units in {UNIT_DIR} and {QUADLET_DIR} with those for {other}"
            ))),
            _ => Ok(installed),
        }
    }

    /// The container units, each with the directory it is installed in. The satellite's is first, because it
    /// records the runtime for a repeated setup.
    fn units(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Systemd => &[],
            Self::Docker => &[(SATELLITE, UNIT_DIR), (CONTROLLER, UNIT_DIR), (ENGINES, UNIT_DIR)],
            Self::Podman => &[
                (SATELLITE_QUADLET, QUADLET_DIR),
                ("stor-controller.container", QUADLET_DIR),
                (ENGINES, UNIT_DIR),
            ],
        }
    }

    /// Checks that the daemons can be started, and returns the units to install. Changes nothing.
    pub(super) async fn check(self, host: &Host) -> Result<Vec<MissingUnit>, Failure> {
        if self == Self::Systemd {
            let found = host.tool("systemctl", &["cat", SATELLITE]).await;
            found.map_err(|failure| {
                failure
                    .with_context("the systemd units are not available")
                    .help(INSTALL_HELP)
            })?;
        }
        let mut missing = Vec::new();
        for (name, directory) in self.units() {
            let path = host.path(directory).join(name);
            if !path.exists() {
                let content = self.source(host, name)?;
                missing.push(MissingUnit { path, content });
            }
        }
        if let Some(image) = missing.iter().find_map(|unit| image(&unit.content)) {
            let found = host.tool(&self.to_string(), &["image", "inspect", image]).await;
            found.map_err(|failure| {
                failure
                    .with_context(&format!("the image {image} is not available"))
                    .help(format!(
                        "install {self}, and load the image with `{self} load --input FILE`"
                    ))
            })?;
        }
        Ok(missing)
    }

    fn source(self, host: &Host, name: &str) -> Result<String, Failure> {
        for directory in SOURCE_DIRS {
            // Podman shares the engines' unit with Docker.
            for runtime in [self, Self::Docker] {
                if let Some(content) = host::read(&host.path(&format!("{directory}/{runtime}/{name}")))? {
                    return Ok(content);
                }
            }
        }
        Err(Failure::failed(format!("cannot find the unit {name} for {self}"))
            .detail(format!("It is not below {}.", SOURCE_DIRS.join(" or ")))
            .help(INSTALL_HELP))
    }

    /// Installs the units that [`Self::check`] returned, and prepares the machine for them.
    pub(super) async fn install(self, host: &Host, units: &[MissingUnit]) -> Result<(), Failure> {
        host.create_directory("/var/lib/stor")?;
        if self == Self::Systemd {
            return Ok(());
        }
        for unit in units {
            host.create_file(&unit.path, &unit.content)?;
        }
        // The satellite's container mounts these for pools, and Podman does not create them.
        host.create_directory("/srv")?;
        host.create_directory("/mnt")?;
        // The package loads the modules at boot, and the machine may not have been rebooted since.
        if host.step("load the kernel modules nbd and dm-thin-pool")
            && let Err(failure) = host.tool("modprobe", &["--all", "nbd", "dm-thin-pool"]).await
        {
            note(&format!(
                "warning: the nbd transport or thin pools may be unavailable: {}: {}",
                failure.title, failure.detail
            ));
        }
        if host.step("reload systemd") {
            host.tool("systemctl", &["daemon-reload"]).await?;
        }
        Ok(())
    }

    /// Enables a unit and applies `verb` to it, which is `start` or `restart`.
    pub(super) async fn enable(self, host: &Host, unit: &str, verb: &str) -> Result<(), Failure> {
        if !host.step(format!("enable and start {unit}")) {
            return Ok(());
        }
        let help =
            |failure: Failure| failure.help(format!("read `journalctl -u {unit}`, then repeat the command"));
        // The unit of a quadlet is generated. It starts at boot, and cannot be enabled.
        if self != Self::Podman || unit == BACKUP_TIMER {
            host.tool("systemctl", &["enable", unit]).await.map_err(help)?;
        }
        host.tool("systemctl", &[verb, unit])
            .await
            .map(drop)
            .map_err(help)
    }
}

/// The image that a container unit runs.
fn image(unit: &str) -> Option<&str> {
    let mut lines = unit.lines().map(str::trim);
    lines.find_map(|line| {
        line.strip_prefix("Environment=IMAGE=")
            .or(line.strip_prefix("Image="))
    })
}

/// Creates the user that the plain controller unit runs as, unless it exists.
pub(super) async fn create_user(host: &Host) -> Result<(), Failure> {
    if host.tool("id", &["-u", "stor"]).await.is_err() && host.step("create the user stor") {
        let arguments = [
            "--system",
            "--user-group",
            "--home-dir",
            "/",
            "--shell",
            "/usr/sbin/nologin",
            "stor",
        ];
        let created = host.tool("useradd", &arguments).await;
        created.map_err(|failure| {
            failure.help("create the system user and group stor, then repeat the command")
        })?;
    }
    Ok(())
}
