//! The unmodified `linstor` command. It is in no package index, so `STOR_TESTS_LINSTOR_CLIENT` must name a checkout
//! of linstor-client. `kernel::linstor` runs the commands that need LVM.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use stor_tests::clients::{Outcome, run};
use stor_tests::cluster::{self, Cluster};

use super::venv;

/// Returns the client's checkout, or records that `test` is skipped.
pub(crate) fn checkout(test: &str) -> Option<PathBuf> {
    super::checkout(test, "linstor-client", "STOR_TESTS_LINSTOR_CLIENT")
}

/// The command, as an administrator on a mapped network runs it.
pub(crate) struct Linstor(Vec<String>);

impl Linstor {
    pub(crate) fn new(cluster: &Cluster, venv: &Path, checkout: &Path) -> anyhow::Result<Self> {
        cluster.storctl_line("token create admins --role admin --network 127.0.0.0/8")?;
        Ok(Self(vec![
            // Keeps compiled files out of the checkout.
            format!("PYTHONPYCACHEPREFIX={}/pycache", cluster.scratch().display()),
            format!("{}/bin/python", venv.display()),
            format!("{}/linstor_client_main.py", checkout.display()),
            format!("--controllers=127.0.0.1:{}", cluster.port("c1")?),
            "--disable-config".to_owned(),
            "--no-color".to_owned(),
            "--no-utf8".to_owned(),
        ]))
    }

    fn try_run(&self, line: &str) -> anyhow::Result<Outcome> {
        let words: Vec<_> = self.0.iter().map(String::as_str).chain(line.split(' ')).collect();
        let outcome = run("env", &words)?;
        ensure!(
            !outcome.stderr.contains("Traceback"),
            "linstor {line}: {}",
            outcome.stderr
        );
        Ok(outcome)
    }

    pub(crate) fn run(&self, line: &str) -> anyhow::Result<String> {
        let Outcome { ok, stdout, stderr } = self.try_run(line)?;
        ensure!(ok, "linstor {line}: {stdout}{stderr}");
        Ok(stdout)
    }

    /// Runs a command whose output must have a line with all of `words`.
    pub(crate) fn shows(&self, line: &str, words: &[&str]) -> anyhow::Result<()> {
        let output = self.run(line)?;
        let found = output
            .lines()
            .any(|row| words.iter().all(|word| row.contains(word)));
        ensure!(found, "linstor {line} has no line with {words:?}:\n{output}");
        Ok(())
    }
}

#[test]
fn listings_and_errors_are_printed() -> anyhow::Result<()> {
    let Some(checkout) = checkout("the linstor command") else {
        return Ok(());
    };
    cluster::with(|cluster| {
        let linstor = Linstor::new(cluster, &venv()?, &checkout)?;
        for line in [
            "node set-property s1 --aux zone a",
            "resource-group create rg1 --place-count 2 --storage-pool sp01 --description Fast",
            "volume-group create rg1",
            "resource-definition create Res_1 --resource-group rg1",
            "volume-definition create Res_1 8M",
            "resource create s1 Res_1 --storage-pool sp01",
            "resource create Res_1 --auto-place 2",
            "resource-definition drbd-options --allow-two-primaries yes Res_1",
            "snapshot create Res_1 Snap_1",
            "resource-definition wait-sync Res_1",
            "advise resource",
            "error-reports list",
            "node info",
            "physical-storage list",
            "resource-connection list Res_1",
        ] {
            linstor.run(line)?;
        }
        for (line, words) in [
            ("controller version", &["linstor controller 1."][..]),
            ("node list", &["s1", "SATELLITE", "127.0.0.1", "Online"]),
            ("node describe s1", &["Res_1"]),
            ("node list-properties s1", &["Aux/zone", " a "]),
            ("node interface list s1", &["127.0.0.1"]),
            ("storage-pool list", &["sp01", "s1", "True", "Ok"]),
            ("storage-pool list", &["DfltDisklessStorPool", "k1", "DISKLESS"]),
            ("resource-group list", &["rg1", "PlaceCount: 2", "Fast"]),
            ("resource-group query-size-info rg1", &["iB"]),
            ("resource-group query-max-volume-size rg1", &["sp01"]),
            ("resource-definition list", &["Res_1", "rg1", "ok"]),
            (
                "resource-definition list-properties Res_1",
                &["allow-two-primaries", "yes"],
            ),
            ("volume-definition list", &["Res_1", "8 MiB", "ok"]),
            (
                "resource list",
                &["Res_1", "s1", "DRBD,STORAGE", "Unused", "Ok", "UpToDate"],
            ),
            ("volume list", &["Res_1", "s1", "sp01", "UpToDate", "Established"]),
            ("snapshot list", &["Res_1", "Snap_1", "8 MiB", "Successful"]),
            ("resource-definition delete absent", &["WARNING"]),
        ] {
            linstor.shows(line, words)?;
        }
        for line in [
            "resource-definition create res_1",
            "resource-definition clone absent copy1",
            "resource create Res_1 --auto-place 4",
            "volume-definition create Res_1 8M",
            "drbd-proxy enable s1 s2 Res_1",
        ] {
            let outcome = linstor.try_run(line)?;
            let is_reported = format!("{}{}", outcome.stdout, outcome.stderr).contains("ERROR");
            ensure!(!outcome.ok && is_reported, "linstor {line}: {outcome:?}");
        }
        Ok(())
    })
}
