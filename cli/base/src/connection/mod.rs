//! Selection of the cluster and the credentials, from flags, variables and saved contexts.
//!
//! A URL in a flag or variable bypasses the current context, so that a saved token is never sent to another
//! address. With neither a URL nor a context, `storctl` uses the controller on this machine.

pub mod saved;

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use stor_api::client::{Client, Options, default_url};
use stor_input::text;
use stor_pki::AccessToken;

use crate::error::{Exit, Failure};
use crate::global_options::ConnectionArgs;
use crate::output::stderr;
use saved::{Cluster, Contexts};

/// Holds a token itself. It has no flag, because other users can read a command line.
const TOKEN_VARIABLE: &str = "STOR_TOKEN";

/// Where to connect, and with which credentials.
#[derive(Debug)]
pub struct Connection {
    pub cluster: Cluster,
    /// A token that is not in a file.
    pub token: Option<AccessToken>,
}

impl Connection {
    /// The settings in flags and variables alone. Empty values are ignored, because an `env` file sets the
    /// variables that its cluster does not need to empty strings.
    pub fn from_args(args: &ConnectionArgs) -> Result<Self, Failure> {
        let path = |given: &Option<String>| given.as_ref().filter(|path| !path.is_empty()).map(PathBuf::from);
        let mut cluster = Cluster {
            url: args
                .url
                .iter()
                .filter(|url| !url.trim().is_empty())
                .cloned()
                .collect(),
            token_file: path(&args.token_file),
            ca_file: path(&args.ca_file),
            is_session: false,
        };
        let variable = std::env::var(TOKEN_VARIABLE)
            .ok()
            .filter(|token| !token.trim().is_empty());
        let token = if cluster
            .token_file
            .take_if(|path| path.as_os_str() == "-")
            .is_some()
        {
            let bytes = text::read_bytes(std::io::stdin())?;
            let text = text::decode(&bytes)
                .map_err(|error| Failure::new(Exit::Usage, format!("cannot read standard input: {error}")))?;
            Some(parse_token(&text, "standard input")?)
        } else if cluster.token_file.is_none() && args.context.is_none() {
            variable
                .map(|token| parse_token(&token, TOKEN_VARIABLE))
                .transpose()?
        } else {
            None
        };
        Ok(Self { cluster, token })
    }

    /// The settings in flags and variables, completed by the saved context.
    pub fn resolve(args: &ConnectionArgs) -> Result<Self, Failure> {
        let mut connection = Self::from_args(args)?;
        let cluster = &mut connection.cluster;
        if !cluster.url.is_empty() {
            if args.context.is_some() {
                return Err(Failure::new(
                    Exit::Usage,
                    "--context and --url both select a cluster; give only one",
                ));
            }
            return Ok(connection);
        }
        let contexts = Contexts::load()?;
        if let Some(name) = args.context.as_ref().or(contexts.current.as_ref()) {
            let saved = contexts.get(name)?.clone();
            cluster.url = saved.url;
            cluster.ca_file = cluster.ca_file.take().or(saved.ca_file);
            if connection.token.is_none() {
                cluster.token_file = cluster.token_file.take().or(saved.token_file);
            }
        } else {
            cluster.url.push(default_url(
                cluster.token_file.is_some() || connection.token.is_some(),
            ));
        }
        Ok(connection)
    }

    /// Replaces the token file with the token in it.
    pub fn load_token_file(&mut self) -> Result<(), Failure> {
        if let Some(path) = self.cluster.token_file.take() {
            let source = path.display().to_string();
            let text = text::read(&path)
                .map_err(|error| Failure::new(Exit::Usage, format!("cannot read {source}: {error}")))?;
            self.token = Some(parse_token(&text, &source)?);
        }
        Ok(())
    }

    /// Creates a client whose calls each take at most `timeout`.
    pub fn client(&self, timeout: Duration) -> Result<Client, Failure> {
        let options = Options {
            urls: self.cluster.url.clone(),
            token_file: self.cluster.token_file.clone(),
            ca_file: self.cluster.ca_file.clone(),
            timeout,
        };
        Ok(match &self.token {
            Some(token) => Client::with_token(&options, token)?,
            None => Client::new(&options)?,
        })
    }
}

/// Reads a token from a line of standard input. A terminal is asked for it, and does not show it.
pub fn read_token() -> Result<AccessToken, Failure> {
    let stdin = std::io::stdin();
    let terminal = stdin.is_terminal().then(|| tcgetattr(&stdin).ok()).flatten();
    if let Some(settings) = &terminal {
        let mut silent = settings.clone();
        silent.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&stdin, OptionalActions::Now, &silent).map_err(std::io::Error::from)?;
        stderr::prompt("API token: ");
    }
    let mut line = String::new();
    let read = stdin.read_line(&mut line);
    if let Some(settings) = &terminal {
        tcsetattr(&stdin, OptionalActions::Now, settings).map_err(std::io::Error::from)?;
        stderr::prompt("\n");
    }
    if read? == 0 {
        let title = "a token is required: enter it on standard input, or use --token-file or STOR_TOKEN";
        return Err(Failure::new(Exit::Usage, title));
    }
    parse_token(&line, "standard input")
}

/// Parses a token that was read from `source`.
pub fn parse_token(text: &str, source: &str) -> Result<AccessToken, Failure> {
    text.parse()
        .map_err(|error| Failure::new(Exit::Usage, format!("{source}: {error}")))
}
