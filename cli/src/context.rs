//! Shared state of a command: the API client, the output settings and the global options.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use stor_api::client::{Client, Options, Wish, default_url};
use stor_api::objects::Plan;

use crate::error::Failure;
use crate::global_options::Global;
use crate::output::Output;

/// Maximum duration of one API call, independent of how long the command waits for the operation to complete.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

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
    pub(crate) fn new(global: &Global) -> Result<Self, Failure> {
        let options = options(global);
        Ok(Self {
            client: Client::new(&options)?,
            token_file: options.token_file,
            out: Output {
                format: global.output,
            },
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

/// Builds the client options from flags and environment variables. Empty values are ignored, because an `env`
/// file sets variables that its cluster does not need to empty strings.
pub(crate) fn options(global: &Global) -> Options {
    let mut urls: Vec<String> = global
        .url
        .iter()
        .filter(|u| !u.trim().is_empty())
        .cloned()
        .collect();
    let file = |given: &Option<String>| given.as_ref().filter(|f| !f.is_empty()).map(PathBuf::from);
    let token_file = file(&global.token_file);
    if urls.is_empty() {
        urls.push(default_url(token_file.is_some()));
    }
    Options {
        urls,
        token_file,
        ca_file: file(&global.ca_file),
        timeout: global.timeout.min(CALL_TIMEOUT),
    }
}
