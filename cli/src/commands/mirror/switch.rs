//! `storctl mirror demote`, `promote` and `rejoin`, which change the role of volumes.

use clap::Args;
use stor_api::calls;
use stor_api::kubernetes::CLAIM;
use stor_api::objects::{Mirror, MirrorState, MirrorSwitch, MirrorsSwitched, Page};

use super::render;
use super::wait::{self, Transition};
use crate::change::Change;
use crate::commands::completion;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::note;
use crate::parse;

/// The arguments that select volumes.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Volumes {
    /// Volume names
    #[arg(value_name = "NAME", add = completion::volumes(), value_parser = parse::existing,
        conflicts_with_all = ["tenant", "group", "selector", "all"])]
    names: Vec<String>,
    /// Select the volumes of this tenant
    #[arg(long, add = completion::tenants(), value_parser = parse::existing)]
    tenant: Option<String>,
    /// Select the members of this group, or else the volumes that this schedule of the primary backs up
    #[arg(long, value_name = "SCHEDULE", add = completion::schedules(), value_parser = parse::existing)]
    group: Option<String>,
    /// Select the volumes with this property; repeatable, and all must match
    #[arg(short = 'l', long, value_name = "KEY=VALUE", value_parser = parse::property)]
    selector: Vec<parse::PropertyList>,
    /// Select all mirrors; demote and rejoin also select all volumes that a schedule backs up
    #[arg(long, conflicts_with_all = ["tenant", "group", "selector"])]
    all: bool,
}

impl Volumes {
    fn request(self, remote: Option<String>) -> Result<MirrorSwitch, Failure> {
        Ok(MirrorSwitch {
            names: self.names,
            tenant: self.tenant,
            group: self.group,
            selector: parse::properties(self.selector)?,
            all: self.all,
            remote,
            ..MirrorSwitch::default()
        })
    }
}

/// The command line that sends `request`.
fn command(verb: &str, request: &MirrorSwitch) -> String {
    let mut words = request.names.clone();
    for (flag, value) in [
        ("tenant", &request.tenant),
        ("group", &request.group),
        ("remote", &request.remote),
    ] {
        words.extend(value.as_ref().map(|value| format!("--{flag} {value}")));
    }
    let terms = request.selector.iter();
    words.extend(terms.map(|(key, value)| format!("-l {key}={value}")));
    words.extend(request.all.then(|| "--all".to_owned()));
    format!("storctl mirror {verb} {}", words.join(" "))
}

pub(super) async fn demote(
    context: &Context,
    volumes: Volumes,
    remote: Option<String>,
    successor: Option<String>,
    force: bool,
) -> Result<(), Failure> {
    let mut request = volumes.request(remote)?;
    request.successor = successor;
    let call = if force {
        calls::force_demote_mirrors
    } else {
        calls::demote_mirrors
    };
    send(context, context.prepare(call(&request)).await?, &wait::DEMOTION).await
}

pub(super) async fn promote(context: &Context, volumes: Volumes, force: bool) -> Result<(), Failure> {
    let request = volumes.request(None)?;
    let change = context.prepare(calls::promote_mirrors(&request, force)).await?;
    if force {
        let warning =
            "Newer writes will be missing. If the old primary is still in use, the two will diverge.";
        let command = command("promote --force", &request);
        change.confirm_plan(warning, &command).await?;
    }
    send(context, change, &wait::PROMOTION).await
}

pub(super) async fn rejoin(
    context: &Context,
    volumes: Volumes,
    remote: Option<String>,
) -> Result<(), Failure> {
    let request = volumes.request(remote)?;
    let change = context.prepare(calls::rejoin_mirrors(&request)).await?;

    let warning = "The content of these volumes will be replaced with that of the other cluster.";
    let command = command("rejoin", &request);
    change.confirm_plan(warning, &command).await?;
    send(context, change, &wait::REJOIN).await
}

async fn send(
    context: &Context,
    change: Change<'_, MirrorsSwitched>,
    transition: &Transition,
) -> Result<(), Failure> {
    let switched = change.send_without_plan().await?;
    render::warn_of(&switched.warnings);
    let mut items = switched.mirrors;
    if items.is_empty() {
        return Err(Failure::new(Exit::NotFound, "no volume matches").help("see `storctl mirror list`"));
    }
    wait::finish(context, transition, &mut items).await?;
    items.iter().for_each(render::warn);
    context.out.object(&Page::of(items), |page| {
        let outcomes: String = page.items.iter().map(render::outcome).collect();
        if transition.end != MirrorState::Primary {
            return outcomes;
        }
        // Standard output is for `kubectl apply`.
        note(outcomes.trim_end());
        let promoted = page
            .items
            .iter()
            .filter(|one| one.state == MirrorState::Primary && one.properties.contains_key(CLAIM));
        promoted.map(Mirror::manifests).collect()
    })
}
