//! Creates and changes remotes. Storage nodes test new settings before they are stored.

use std::time::Duration;

use futures_util::future::BoxFuture;
use stor_api::objects::{AccessKey, RemoteChange, RemoteSpec};
use stor_api::{name, size};
use stor_backup::job::Operation;
use stor_backup::{Credentials, Secret, Settings};
use stor_catalogue::outcome::Kind;
use stor_catalogue::remote::{self, ChangeRemote, Remote, StoredRemoteSpec};
use stor_catalogue::{Action, Outcome};

use crate::cluster::{Context, ReadView};
use crate::operations::{Done, Draft, Explanation, OperationError, Options, Result, backups::remote_request};

/// The lowest rate limit. Below it, the transfer of one pack would outlast the timeouts of a job.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;
/// Time limit for asking the previous endpoint, which may be gone, for the ID of its repository.
const OLD_ENDPOINT_TIMEOUT: Duration = Duration::from_secs(3);

const OTHER_CLUSTERS: &str = "all backups need the new passphrase, so keep it outside the cluster, and give it to each other \
    cluster that has this remote";

/// An operation that also returns the warning from its test of the remote.
type Testing<'a> = BoxFuture<'a, Result<(Done, Option<String>)>>;

/// Loads a remote that the caller may use.
pub async fn require(view: &mut ReadView, name: &str) -> Result<Remote> {
    let found = remote::remote(view.rows(), name).await?;
    let found = found.filter(|remote| remote.is_granted_to(view.tenant()));
    found.ok_or_else(|| OperationError::not_found(Kind::Remote, name))
}

/// Creates a remote, and initializes its location if that is empty.
pub fn create(ctx: &Context, request: RemoteSpec, options: Options) -> Testing<'_> {
    Box::pin(async move {
        if name::check(name::Kind::Class, &request.name).is_err() {
            let shown: String = request.name.chars().take(name::MAX_NAME).collect();
            return Err(OperationError::invalid(format!(
                "invalid remote name {shown:?}: use {}",
                name::NAME_FORM
            )));
        }
        let credentials = match (request.credentials, request.instance_credentials) {
            (Some(_), true) => {
                return Err(OperationError::invalid(
                    "a remote needs an access key or instance credentials, not both",
                ));
            }
            (Some(key), false) => Some(credentials(key)),
            (None, instance) => instance.then_some(Credentials::Instance),
        };
        let mut view = ctx.read_view().await?;
        let existing = remote::remote(view.rows(), &request.name).await?;
        let mut spec = StoredRemoteSpec {
            name: request.name,
            settings: normalize(Settings {
                url: request.url,
                endpoint: request.endpoint,
                region: request.region,
                credentials,
                ca_certificates: request.ca_certificates,
                proxy: request.proxy,
                virtual_hosted: request.virtual_hosted,
                passphrase: request.passphrase.map(|secret| Secret(secret.0)),
                // A repeated request must equal the stored remote.
                repository_id: existing.and_then(|remote| remote.spec.settings.repository_id),
            })?,
            max_bytes_per_second: rate_limit(request.max_bytes_per_second)?,
            tenants: request.tenants.into_iter().collect(),
        };
        let action = Action::CreateRemote(Box::new(spec.clone()));
        if options.dry_run {
            let step = format!(
                "test {} from the storage nodes and create remote {}",
                spec.settings.url, spec.name
            );
            return Ok((
                Draft::new(action, vec![step]).preview(ctx, &mut view).await?,
                None,
            ));
        }
        if view.check(&action).await?? == Outcome::Unchanged {
            return Ok((Done::Applied(Outcome::Unchanged), None));
        }
        drop(view);
        let warning = remote_request::test(ctx, &mut spec, Operation::Create).await?;
        let action = Action::CreateRemote(Box::new(spec));
        Ok((Done::Applied(ctx.propose(action).await??), warning))
    })
}

/// Changes a remote. `expect` is the revision that the caller has read.
pub fn change<'a>(
    ctx: &'a Context,
    name: &'a str,
    change: RemoteChange,
    expect: Option<u64>,
    options: Options,
) -> Testing<'a> {
    Box::pin(async move {
        let mut view = ctx.read_view().await?;
        let old = require(&mut view, name).await?;
        let mut spec = old.spec.clone();
        if let Some(key) = change.credentials {
            spec.settings.credentials = Some(credentials(key));
        }
        for (setting, new) in [
            (&mut spec.settings.endpoint, change.endpoint),
            (&mut spec.settings.region, change.region),
            (&mut spec.settings.ca_certificates, change.ca_certificates),
            (&mut spec.settings.proxy, change.proxy),
        ] {
            if let Some(new) = new {
                *setting = (!new.is_empty()).then_some(new);
            }
        }
        spec.settings.virtual_hosted = change.virtual_hosted.unwrap_or(spec.settings.virtual_hosted);
        if let Some(new) = change.passphrase {
            spec.settings.passphrase = Some(Secret(new.0));
        }
        let is_rewrapped = spec.settings.passphrase != old.spec.settings.passphrase;
        if is_rewrapped && old.spec.settings.passphrase.is_none() {
            let title = format!("remote {name} is not encrypted");
            return Err(OperationError::state(
                title,
                "",
                "create a remote at a new location for encrypted backups",
            ));
        }
        if spec.settings != old.spec.settings {
            spec.settings = normalize(spec.settings)?;
        }
        if change.max_bytes_per_second.is_some() {
            spec.max_bytes_per_second = rate_limit(change.max_bytes_per_second)?;
        }
        spec.tenants.extend(change.grant);
        spec.tenants.retain(|tenant| !change.revoke.contains(tenant));
        let action = |spec| {
            Action::ChangeRemote(ChangeRemote {
                spec: Box::new(spec),
                expect: expect.unwrap_or(old.revision),
            })
        };
        if options.dry_run {
            let steps = steps(&old, &spec);
            let draft = Draft::new(action(spec), steps)
                .with_notes(Vec::from_iter(is_rewrapped.then(|| OTHER_CLUSTERS.to_owned())));
            return Ok((draft.preview(ctx, &mut view).await?, None));
        }
        view.check(&action(spec.clone())).await??;
        drop(view);
        let mut warnings = Vec::new();
        let new = std::mem::replace(
            &mut spec.settings.passphrase,
            old.spec.settings.passphrase.clone(),
        );
        if spec.settings.endpoint != old.spec.settings.endpoint {
            warnings.extend(require_same_repository(ctx, &old.spec, &mut spec).await?);
        }
        if spec.settings != old.spec.settings {
            warnings.extend(remote_request::test(ctx, &mut spec, Operation::Open).await?);
        }
        // This comes last, because it cannot be undone if a test fails. After an interruption, a repeated request finds it done.
        if let Some(new) = new.clone().filter(|_| is_rewrapped) {
            remote_request::change_passphrase(ctx, &spec, new).await?;
        }
        spec.settings.passphrase = new;
        let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
        Ok((Done::Applied(ctx.propose(action(spec)).await??), warning))
    })
}

/// The steps of a change, without its secrets.
fn steps(old: &Remote, new: &StoredRemoteSpec) -> Vec<String> {
    let (object, spec) = (format!("remote {}", new.name), new.clone());
    let changed = Remote { spec, ..old.clone() };
    let [from, to] = [old, &changed].map(|row| stor_decisions::status::backup::remote(row, None));
    let mut steps = crate::operations::differences(&object, &from, &to);
    let (old, new) = (&old.spec.settings, &new.settings);
    let secrets = [
        ("credentials", old.credentials != new.credentials),
        ("passphrase", old.passphrase != new.passphrase),
        ("CA certificates", old.ca_certificates != new.ca_certificates),
        ("proxy's login", old.proxy != new.proxy && from.proxy == to.proxy),
    ];
    let replaced = secrets.into_iter().filter(|(_, differs)| *differs);
    steps.extend(replaced.map(|(secret, _)| format!("replace the {secret} of {object}")));
    steps
}

/// Checks that a new endpoint has the repository of the old one. Returns a warning if that cannot be known.
async fn require_same_repository(
    ctx: &Context,
    old: &StoredRemoteSpec,
    new: &mut StoredRemoteSpec,
) -> Result<Option<String>> {
    // Release 0.2.0 stored no ID.
    if old.settings.repository_id.is_none() {
        let asked = tokio::time::timeout(OLD_ENDPOINT_TIMEOUT, remote_request::repository_id(ctx, old));
        new.settings.repository_id = asked.await.ok().and_then(Result::ok).flatten();
    }
    // The node also compares the ID.
    remote_request::repository_id(ctx, new).await?;
    let warning =
        "the old endpoint did not identify its repository; check that storctl backup list shows your backups";
    Ok(new.settings.repository_id.is_none().then(|| warning.to_owned()))
}

fn credentials(key: AccessKey) -> Credentials {
    Credentials::AccessKey {
        id: Secret(key.access_key_id.0),
        secret: Secret(key.secret_access_key.0),
        session_token: key.session_token.map(|token| Secret(token.0)),
    }
}

fn normalize(settings: Settings) -> Result<Settings> {
    settings
        .normalize()
        .map_err(|error| OperationError::Malformed(Explanation::boxed(error.to_string(), "", error.remedy())))
}

fn rate_limit(limit: Option<u64>) -> Result<Option<u64>> {
    match limit {
        Some(1..MIN_BYTES_PER_SECOND) => Err(OperationError::invalid(format!(
            "the bandwidth limit must be at least {} per second, or 0 for no limit",
            size::format(MIN_BYTES_PER_SECOND)
        ))),
        _ => Ok(limit.filter(|limit| *limit > 0)),
    }
}
