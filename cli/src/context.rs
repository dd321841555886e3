//! What every command needs: the client, the output, and what the global flags say.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use stor_api::client::{Client, Options, Wish, default_url};
use stor_api::objects::Plan;

use crate::error::Failure;
use crate::global_options::Global;
use crate::output::Output;

/// One call to the API never takes longer, however long the command may wait for what the call began.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) out: Output,
    /// With the token that is shown.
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

    /// With `--dry-run`: shows what `wish` would do. `false` when the wish is to be carried out.
    pub(crate) async fn planned(&self, wish: &Wish<'_>) -> Result<bool, Failure> {
        self.all_planned(std::slice::from_ref(wish)).await
    }

    /// The same for several, as one plan.
    pub(crate) async fn all_planned(&self, wishes: &[Wish<'_>]) -> Result<bool, Failure> {
        if self.dry_run {
            let (mut steps, mut placement) = (Vec::new(), Vec::new());
            for wish in wishes {
                let plan = self.client.plan(wish).await?;
                steps.extend(plan.steps);
                placement.extend(plan.placement);
            }
            self.out.plan(&Plan { steps, placement })?;
        }
        Ok(self.dry_run)
    }
}

/// The client's options as flags and environment say. Empty values are those of an `env` file whose
/// cluster needs none.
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
