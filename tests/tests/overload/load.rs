//! Equal busy volumes beside a quiet one, and what must hold for them.

use std::fs::{self, File};
use std::thread;

use anyhow::{Context as _, anyhow, ensure};
use serde_json::Value;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::medium::Medium;
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};

/// The nodes that hold the replicas.
pub(super) const NODES: [&str; 2] = ["s1", "s2"];
const BUSY: [&str; 4] = ["busy1", "busy2", "busy3", "busy4"];
const BUSY_SIZE: u64 = 16 << 20;
/// The writes that the quiet volume must complete after the warning has appeared.
const QUIET_WRITES: u64 = 100;
/// The least share of the fastest busy volume's work that the slowest one must complete.
const MIN_SHARE: f64 = 0.5;

pub(super) struct Load<'a> {
    cluster: &'a Cluster,
    /// The URI of each busy volume.
    uris: Vec<String>,
    quiet: Medium,
    writer: Writer,
}

impl<'a> Load<'a> {
    /// Creates, attaches and fills the volumes, and starts a verifying writer on the quiet one.
    pub(super) fn prepare(cluster: &'a Cluster) -> anyhow::Result<Self> {
        let attach = |name| {
            let volume = Volume::create(cluster, name, BUSY_SIZE, &NODES)?;
            anyhow::Ok(volume.attach(CLIENT, "socket", false)?.nbd_uri)
        };
        let uris = BUSY.into_iter().map(attach).collect::<Result<Vec<_>, _>>()?;
        fio(&uris, &["--rw=write", "--bs=1m", "--end_fsync=1"])?;
        let quiet = Volume::create(cluster, "quiet", volume::SIZE, &NODES)?.attach_socket()?;
        let writer = Writer::start(&quiet, OnLoss::Fail)?;
        writer.slow_down(100);
        Ok(Self {
            cluster,
            uris,
            quiet,
            writer,
        })
    }

    /// Runs fio on the busy volumes until the status has the warning `code` and the quiet volume has had its turns.
    /// The storctl `commands` must succeed meanwhile. Returns the message of the warning.
    pub(super) fn run(&self, options: &[&str], code: &str, commands: &[&str]) -> anyhow::Result<String> {
        let scratch = self.cluster.scratch();
        let stop = scratch.join("stop");
        let until_stopped = [
            format!("--trigger-file={}", stop.display()),
            format!("--aux-path={}", scratch.display()),
        ];
        let mut all = vec!["--time_based", "--runtime=1h"];
        all.extend(
            until_stopped
                .iter()
                .map(String::as_str)
                .chain(options.iter().copied()),
        );
        let (warning, bytes) = thread::scope(|scope| {
            let busy = scope.spawn(|| fio(&self.uris, &all));
            let warning = self.cluster.wait_check(code).and_then(|warning| {
                self.writer.wait_for(QUIET_WRITES)?;
                for command in commands {
                    self.cluster.storctl_line(command)?;
                }
                Ok(warning)
            });
            File::create(&stop)?;
            let bytes = busy.join().map_err(|_| anyhow!("the fio thread panicked"))?;
            self.check_nothing_failed()?;
            anyhow::Ok((warning?, bytes?))
        })?;
        println!(
            "bytes of the busy volumes: {bytes:?}; the quiet one waited for at most {:?}",
            self.writer.max_latency()
        );
        let most = bytes.iter().copied().fold(1.0, f64::max);
        ensure!(
            bytes.iter().all(|done| done / most >= MIN_SHARE),
            "equal volumes got unequal shares: {bytes:?}"
        );
        Ok(warning.message)
    }

    fn check_nothing_failed(&self) -> anyhow::Result<()> {
        check_no_failure_events(self.cluster)?;
        // Requests are sent again only on a new connection.
        for engine in fs::read_dir(self.cluster.dir().join(CLIENT).join("engines"))? {
            let log = fs::read_to_string(engine?.path().join("engine.log"))?;
            ensure!(
                !log.contains("connection to a replica lost"),
                "load alone closed a connection: {log}"
            );
        }
        Ok(())
    }

    /// Checks the data of all volumes, and that the warning has gone.
    pub(super) fn verify(self) -> anyhow::Result<()> {
        let history = self.writer.stop()?;
        self.cluster.wait_healthy()?;
        for name in BUSY {
            let volume = Volume::of(self.cluster, name);
            volume.detach(CLIENT)?;
            volume.check_replicas_identical()?;
        }
        Volume::of(self.cluster, "quiet").verify_and_detach(CLIENT, &self.quiet, history)
    }
}

/// Runs one job for each URI, and returns the bytes that each completed.
fn fio(uris: &[String], options: &[&str]) -> anyhow::Result<Vec<f64>> {
    let common = ["--output-format=json", "--thread", "--ioengine=nbd"];
    let mut args: Vec<String> = common.iter().chain(options).map(ToString::to_string).collect();
    args.push(format!("--size={BUSY_SIZE}"));
    for uri in uris {
        args.extend(["--name=busy".to_owned(), format!("--uri={uri}")]);
    }
    let output = run_ok("fio", &args)?;
    // fio announces each connection before its report.
    let start = output.find('{').context("fio printed no report")?;
    let report: Value = serde_json::from_str(&output[start..])?;
    let jobs = report
        .get("jobs")
        .and_then(Value::as_array)
        .context("the report has no jobs")?;
    let bytes = |job: &Value| -> Option<f64> {
        let sides = ["/read/io_bytes", "/write/io_bytes"].into_iter();
        sides.map(|side| job.pointer(side)?.as_f64()).sum()
    };
    let bytes: Option<Vec<f64>> = jobs.iter().map(bytes).collect();
    bytes
        .filter(|bytes| bytes.len() == uris.len())
        .with_context(|| format!("the report is incomplete: {report}"))
}

pub(super) fn check_no_failure_events(cluster: &Cluster) -> anyhow::Result<()> {
    let mut events = cluster.run(cluster.client().events(0))?;
    events.retain(|event| ["replica-removed", "replica-slow", "node-offline"].contains(&event.kind.as_str()));
    ensure!(events.is_empty(), "load alone caused {events:#?}");
    Ok(())
}
