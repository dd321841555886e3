//! `storctl wait`: polls objects until they meet conditions or are deleted.

mod condition;

use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use stor_api::calls::Call;
use stor_api::client::{Client, Error};
use stor_api::objects::BackupJobState;
use stor_api::{name, reads};
use stor_input::text::printable;

use crate::context::{CALL_TIMEOUT, Context};
use crate::error::{Exit, Failure};
use crate::output::Done;
use crate::parse;
use crate::wait::{GoalState, until};
use condition::Condition;

/// The last poll starts at the deadline, and still needs time for its response.
const MIN_CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Arguments of `wait`.
#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// Kind of object; job is a backup job
    #[arg(value_enum)]
    kind: Kind,
    /// Names, as `list -o name` prints them; POOL/NODE for a pool on one node; none for the cluster
    #[arg(value_name = "NAME", value_parser = parse::existing)]
    names: Vec<String>,
    /// FIELD=VALUE with a field of the JSON output, such as state=healthy, or delete; repeatable
    #[arg(long = "for", required = true, value_name = "CONDITION")]
    conditions: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    Cluster,
    Controller,
    Node,
    Pool,
    Class,
    Volume,
    Replica,
    Snapshot,
    Remote,
    Job,
    Schedule,
    Mirror,
    Target,
    Tenant,
}

impl Kind {
    /// The word in messages, and the name of the OpenAPI schema.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Cluster => ("cluster", "Status"),
            Self::Controller => ("controller", "Controller"),
            Self::Node => ("node", "Node"),
            Self::Pool => ("pool", "Pool"),
            Self::Class => ("class", "Class"),
            Self::Volume => ("volume", "Volume"),
            Self::Replica => ("replica", "Replica"),
            Self::Snapshot => ("snapshot", "Snapshot"),
            Self::Remote => ("remote", "Remote"),
            Self::Job => ("job", "BackupJob"),
            Self::Schedule => ("schedule", "Schedule"),
            Self::Mirror => ("mirror", "Mirror"),
            Self::Target => ("target", "Target"),
            Self::Tenant => ("tenant", "Tenant"),
        }
    }

    fn label(self, name: &str) -> String {
        format!("{} {}", self.names().0, printable(name))
            .trim_end()
            .to_owned()
    }

    /// Whether an object can have this name. Any other name would count as deleted at once.
    fn accepts(self, text: &str) -> bool {
        let is_name = |part: &str| name::check(name::Kind::Volume, part).is_ok();
        match (self, text.split_once(['/', '@'])) {
            (Self::Snapshot | Self::Pool | Self::Replica, Some((first, second))) => {
                is_name(first) && is_name(second)
            }
            _ => is_name(text),
        }
    }

    /// Reads the objects with this name. A pool is one object on each of its nodes.
    async fn read(self, client: &Client, name: &str) -> Result<Vec<Value>, Error> {
        let (first, second) = name.split_once(['/', '@']).unwrap_or((name, ""));
        let one = async |read: Call<Value>| Ok(vec![client.send(read).await?]);
        let (all, key) = match self {
            Self::Controller => (json!(client.controllers().await?), "name"),
            Self::Pool => (json!(client.pools().await?), "name"),
            Self::Replica => (json!(client.volume(first).await?.replicas), "volume"),
            Self::Cluster => return one(reads::status().returning()).await,
            Self::Node => return one(reads::node(name).returning()).await,
            Self::Class => return one(reads::class(name).returning()).await,
            Self::Volume => return one(reads::volume(name).returning()).await,
            Self::Snapshot => return one(reads::snapshot(first, second).returning()).await,
            Self::Remote => return one(reads::remote(name).returning()).await,
            Self::Job => return one(reads::backup_job(name).returning()).await,
            Self::Schedule => return one(reads::schedule(name).returning()).await,
            Self::Mirror => return one(reads::mirror(name).returning()).await,
            Self::Target => return one(reads::target(name).returning()).await,
            Self::Tenant => return one(reads::tenant(name).returning()).await,
        };
        let has = |one: &Value, key: &str, value: &str| one.get(key).and_then(Value::as_str) == Some(value);
        let mut all = all.as_array().cloned().unwrap_or_default();
        all.retain(|one| has(one, key, first) && (second.is_empty() || has(one, "node", second)));
        Ok(all)
    }
}

impl WaitArgs {
    fn awaits_deletion(&self) -> bool {
        self.conditions.iter().any(|text| text == "delete")
    }

    fn validate(&self, context: &Context) -> Result<(), Failure> {
        let is_cluster = self.kind == Kind::Cluster;
        let problem = if is_cluster && (!self.names.is_empty() || self.awaits_deletion()) {
            "the cluster takes neither a name nor --for delete"
        } else if !is_cluster && self.names.is_empty() {
            "a name is required"
        } else if self.kind == Kind::Snapshot && !self.names.iter().all(|name| name.contains('@')) {
            "the name of a snapshot is VOLUME@NAME"
        } else if !self.names.iter().all(|name| self.kind.accepts(name)) {
            "no such object can have this name; give each name as an argument of its own"
        } else if self.awaits_deletion() && self.conditions.len() > 1 {
            "--for delete cannot be combined with another condition"
        } else if !self.awaits_deletion() && !self.conditions.iter().all(|text| text.contains('=')) {
            "a condition is FIELD=VALUE, such as state=healthy, or delete"
        } else if context.no_wait {
            "wait cannot be used with --no-wait"
        } else {
            return Ok(());
        };
        Err(Failure::new(Exit::Usage, problem).help("see the examples of `storctl wait --help`"))
    }

    /// Describes each object that is not ready. The first call that reaches a controller fills `conditions`.
    async fn pending(
        &self,
        context: &Context,
        conditions: &mut Vec<Condition>,
    ) -> Result<Vec<String>, Failure> {
        let client = || {
            let remaining = context.deadline.saturating_duration_since(Instant::now());
            context
                .client
                .with_timeout(remaining.clamp(MIN_CALL_TIMEOUT, CALL_TIMEOUT))
        };
        if conditions.is_empty() && !self.awaits_deletion() {
            let api = client().send(reads::openapi()).await?;
            for text in &self.conditions {
                conditions.push(Condition::new(text, &api, self.kind.names().1)?);
            }
        }
        let mut pending = Vec::new();
        for name in &self.names {
            let label = self.kind.label(name);
            let objects = match self.kind.read(&client(), name).await {
                // The 404 of a proxy or of an unknown path is no evidence of a deletion.
                Err(Error::NotFound { problem, .. }) if problem.code() == "not-found" => Vec::new(),
                result => result?,
            };
            if self.awaits_deletion() {
                pending.extend(objects.first().map(|_| format!("{label} exists")));
            } else if objects.is_empty() {
                return Err(Failure::new(Exit::NotFound, format!("{label} not found"))
                    .help("check the name; the object must exist before you wait for it"));
            }
            for object in &objects {
                let Some(actual) = conditions.iter().find_map(|one| one.mismatch(object)) else {
                    continue;
                };
                if self.kind == Kind::Job && is_finished(object) {
                    return Err(Failure::failed(format!("{label} has finished with {actual}"))
                        .help(format!("run `storctl backup jobs {name}` for the details")));
                }
                pending.push(format!("{label} has {}", printable(&actual)));
            }
        }
        pending.dedup();
        Ok(pending)
    }
}

fn is_finished(job: &Value) -> bool {
    let state = job.get("state").cloned().unwrap_or_default();
    serde_json::from_value(state).is_ok_and(BackupJobState::is_finished)
}

/// Runs `storctl wait`.
pub(crate) async fn run(context: &Context, mut args: WaitArgs) -> Result<(), Failure> {
    args.validate(context)?;
    if args.kind == Kind::Cluster {
        args.names.push(String::new());
    }
    let (goal, mut conditions) = (args.conditions.join(" and "), Vec::new());
    if context.dry_run {
        args.pending(context, &mut conditions).await?;
        return context.out.step(format!("wait for {goal}"));
    }
    let poll = async || match args.pending(context, &mut conditions).await {
        Ok(pending) if pending.is_empty() => Ok(GoalState::Done(())),
        Ok(pending) => Ok(GoalState::Pending(pending.join("; "), None)),
        Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::TimedOut) => {
            Ok(GoalState::Pending(failure.title, None))
        }
        Err(failure) => Err(failure),
    };
    until(context, &goal, poll)
        .await
        .map_err(|failure| match failure.exit {
            Exit::TimedOut => failure.help("check `storctl status`, or use --timeout to wait longer"),
            _ => failure,
        })?;
    let (result, outcome) = if args.awaits_deletion() {
        ("deleted", "does not exist".to_owned())
    } else {
        ("met", format!("has {goal}"))
    };
    let print = async |context: &Context, name: &String| {
        let text = format!("{} {outcome}", args.kind.label(name));
        context
            .out
            .done(&Done::new(args.kind.names().0, name, result), &text)
    };
    context.for_each(&args.names, print).await
}
