//! Shared state of a command: the API client, the output settings and the global options.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use stor_api::calls::Call;
use stor_api::client::{Client, Wish};
use stor_api::objects::Plan;
use stor_input::text::printable;

use crate::connection::Connection;
use crate::error::Failure;
use crate::global_options::Global;
use crate::output::{Output, confirm};

/// Maximum duration of one API call, independent of how long the command waits for the operation to complete.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The API client, output settings and global options that every command receives.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) out: Output,
    /// The file that holds the API token, if one is used.
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) deadline: Instant,
    pub(crate) timeout: Duration,
    pub(crate) dry_run: bool,
    pub(crate) yes: bool,
    pub(crate) no_wait: bool,
}

impl Context {
    pub(crate) fn new(global: &Global, out: Output) -> Result<Self, Failure> {
        Self::connect(global, out, Connection::resolve(&global.connection)?)
    }

    /// Like [`Self::new`], for a command that selects the cluster itself.
    pub(crate) fn connect(global: &Global, out: Output, connection: Connection) -> Result<Self, Failure> {
        Ok(Self {
            client: connection.client(global.timeout.min(CALL_TIMEOUT))?,
            token_file: connection.cluster.token_file,
            out,
            deadline: Instant::now() + global.timeout,
            timeout: global.timeout,
            dry_run: global.dry_run,
            yes: global.yes,
            no_wait: global.no_wait,
        })
    }

    /// With `--dry-run`, prints the plan for `request` and returns `true`. Otherwise returns `false`, and the
    /// caller sends the request.
    pub(crate) async fn handle_dry_run(&self, request: &Wish<'_>) -> Result<bool, Failure> {
        self.handle_dry_run_all(std::slice::from_ref(request)).await
    }

    /// Sends `calls` in order and returns the last response. Several calls are checked first, so that a refusal
    /// changes nothing. With `--dry-run`, prints their plan and returns `None`.
    pub(crate) async fn send_all<R: Clone>(&self, calls: Vec<Call<R>>) -> Result<Option<R>, Failure> {
        let (mut steps, placement) = (Vec::new(), Vec::new());
        if self.dry_run || calls.len() > 1 {
            for call in &calls {
                steps.extend(self.client.send(call.clone().dry_run()).await?.steps);
            }
        }
        if self.dry_run {
            return self.out.plan(&Plan { steps, placement }).map(|()| None);
        }
        let mut response = None;
        for call in calls {
            response = Some(self.client.send(call).await?);
        }
        Ok(response)
    }

    /// Unless `--yes` was given, makes a dry run and asks whether to perform its steps.
    pub(crate) async fn confirm_plan(
        &self,
        dry_run: Call<Plan>,
        warning: &str,
        command: &str,
    ) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        let plan = self.client.send(dry_run).await?;
        let mut lines: Vec<String> = plan
            .steps
            .iter()
            .map(|step| format!("will {}", printable(step)))
            .collect();
        lines.push(warning.to_owned());
        confirm(&lines.join("\n"), command)
    }

    /// Like [`Self::handle_dry_run`], but prints one combined plan for several requests.
    pub(crate) async fn handle_dry_run_all(&self, requests: &[Wish<'_>]) -> Result<bool, Failure> {
        if self.dry_run {
            let (mut steps, mut placement) = (Vec::new(), Vec::new());
            for request in requests {
                let plan = self.client.plan(request).await?;
                steps.extend(plan.steps);
                placement.extend(plan.placement);
            }
            self.out.plan(&Plan { steps, placement })?;
        }
        Ok(self.dry_run)
    }
}
