//! Shared state of a command: the API client, the output settings and the global options.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use stor_api::calls::Call;
use stor_api::client::Client;
use stor_client::transport::Transport;

use crate::connection::Connection;
use crate::error::Failure;
use crate::global_options::Global;
use crate::output::Output;

/// Maximum duration of one API call, independent of how long the command waits for the operation to complete.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The API client, output settings and global options that every command receives.
#[derive(Clone, Debug)]
pub struct Context {
    pub client: Client,
    pub out: Output,
    /// The file that holds the API token, if one is used.
    pub token_file: Option<PathBuf>,
    pub deadline: Instant,
    pub timeout: Duration,
    pub dry_run: bool,
    pub yes: bool,
    pub no_wait: bool,
    /// The user has answered the command's own question, which covers its consequences.
    pub is_confirmed: Arc<AtomicBool>,
}

impl Transport for Context {
    type Error = Failure;

    async fn find<R: Send>(&self, read: Call<R>) -> Result<Option<R>, Failure> {
        Ok(self.client.find(read).await?)
    }
}

impl Context {
    pub fn new(global: &Global, out: Output) -> Result<Self, Failure> {
        Self::connect(global, out, Connection::resolve(&global.connection)?)
    }

    /// Like [`Self::new`], for a command that selects the cluster itself.
    pub fn connect(global: &Global, out: Output, connection: Connection) -> Result<Self, Failure> {
        Ok(Self {
            client: connection.client(global.timeout.min(CALL_TIMEOUT))?,
            token_file: connection.cluster.token_file,
            out,
            deadline: Instant::now() + global.timeout,
            timeout: global.timeout,
            dry_run: global.dry_run,
            yes: global.yes,
            no_wait: global.no_wait,
            is_confirmed: Arc::default(),
        })
    }
}
