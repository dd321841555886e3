//! The one way to make a change. An operation only drafts it. The driver reads, ends a dry run with the plan, proposes,
//! and has the change drafted again if the catalogue has moved on meanwhile.

use futures_util::future::BoxFuture;
use stor_api::objects::{Consequence, PLAN_CHANGED, PlacementVerdict, Plan};
use stor_catalogue::feature_version::ATOMIC_CHANGES;
use stor_catalogue::{Action, Outcome, Rehearsal, Rejected};
use tokio::sync::MutexGuard;

use super::{
    Done, MAX_ATTEMPTS, OperationError, Options, Result, Running, consequences, contended, expendable,
};
use crate::cluster::{Context, ReadView};
use crate::removal_guard::{self, Evidence, Question};

/// A change that is ready to be proposed or described.
#[must_use = "a draft does nothing until the driver has it"]
pub struct Draft {
    /// Applied in this order.
    actions: Vec<Action>,
    plan: Plan,
    has_steps_if_unchanged: bool,
    is_stale: fn(&Rejected) -> bool,
    explain: Box<dyn Fn(Rejected) -> OperationError + Send + Sync>,
}

impl std::fmt::Debug for Draft {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Draft")
            .field("plan", &self.plan)
            .finish_non_exhaustive()
    }
}

impl Draft {
    /// A change of one command.
    pub fn new(action: Action, steps: Vec<String>) -> Self {
        Self::of_several(vec![action], steps)
    }

    /// A change of several commands. If one is rejected, none has an effect.
    pub fn of_several(actions: Vec<Action>, steps: Vec<String>) -> Self {
        Self {
            has_steps_if_unchanged: actions.len() > 1,
            actions,
            plan: Plan::new(steps, Vec::new()),
            is_stale: |_| false,
            explain: Box::new(OperationError::from),
        }
    }

    /// Creates objects of which either all exist or none does. Each command comes with its steps.
    pub(super) fn of_creations(parts: Vec<(Action, Vec<String>)>) -> Self {
        let mut draft = Self::unchanged();
        for part in parts {
            draft.push(part);
        }
        draft.has_steps_if_unchanged = false;
        draft
    }

    /// The requested state exists already.
    pub fn unchanged() -> Self {
        Self::of_several(Vec::new(), Vec::new())
    }

    /// Appends a command with its steps.
    pub(super) fn push(&mut self, (action, steps): (Action, Vec<String>)) {
        self.has_steps_if_unchanged |= !self.actions.is_empty();
        self.actions.push(action);
        self.plan.steps.extend(steps);
    }

    /// Adds the decisions of a placement to the plan.
    pub fn placed(mut self, verdicts: Vec<PlacementVerdict>) -> Self {
        self.plan.placement = verdicts;
        self
    }

    /// Adds remarks to the plan.
    pub fn with_notes(mut self, notes: Vec<String>) -> Self {
        self.plan.notes.extend(notes);
        self
    }

    /// Adds consequences that only the nodes' reports show, and not the commands.
    pub(super) fn with_consequences(mut self, found: impl IntoIterator<Item = Consequence>) -> Self {
        self.plan.consequences.extend(found);
        self
    }

    /// The steps are work that goes on after the command, so a repeated request has them too.
    pub fn continuing(mut self) -> Self {
        self.has_steps_if_unchanged = true;
        self
    }

    /// Selects the rejections that mean "draft again", besides a stale placement.
    pub fn again_if(mut self, is_stale: fn(&Rejected) -> bool) -> Self {
        self.is_stale = is_stale;
        self
    }

    /// Sets how the other rejections are reported.
    pub(super) fn explained(
        mut self,
        explain: impl Fn(Rejected) -> OperationError + Send + Sync + 'static,
    ) -> Self {
        self.explain = Box::new(explain);
        self
    }

    /// Checks the change, and returns its plan with the consequences.
    async fn plan(&self, ctx: &Context, view: &mut ReadView) -> Result<std::result::Result<Plan, Rejected>> {
        let mut plan = self.plan.clone();
        let Some(first) = self.actions.first() else {
            return Ok(Ok(plan));
        };
        let Rehearsal { states, reply } = view.rehearse(&self.actions).await?;
        match reply {
            Err(rejected) => return Ok(Err(rejected)),
            Ok(Outcome::Unchanged) if !self.has_steps_if_unchanged => {
                plan.steps.clear();
                consequences::add_existing(view, first, &mut plan).await?;
            }
            Ok(_) => consequences::add(ctx, view, &self.actions, &states, &mut plan).await?,
        }
        Ok(Ok(plan))
    }

    fn is_outdated(&self, rejected: &Rejected) -> bool {
        matches!(rejected, Rejected::PlacementStale { .. }) || (self.is_stale)(rejected)
    }

    /// Ends a dry run with the plan.
    pub(super) async fn preview(self, ctx: &Context, view: &mut ReadView) -> Result<Done> {
        Ok(Done::Planned(self.plan(ctx, view).await?.map_err(self.explain)?))
    }

    /// Refuses this very draft if it has a consequence that the user has not seen. One that the catalogue rejects is
    /// proposed, because only that reaches the audit log.
    async fn ensure_confirmed(&self, attempt: &mut Attempt<'_>) -> Result<()> {
        let ctx = attempt.ctx;
        // The later steps of a change were not planned from the state that the user saw.
        let Some(confirmed) = ctx.confirmed().filter(|_| !ctx.has_committed()) else {
            return Ok(());
        };
        match self.plan(ctx, attempt.view().await?).await? {
            Ok(plan) => ensure_confirmed(&plan, confirmed),
            Err(_) => Ok(()),
        }
    }

    /// Returns `None` if the draft is out of date.
    async fn propose(mut self, ctx: &Context) -> Result<Option<Outcome>> {
        let actions = std::mem::take(&mut self.actions);
        let (mut outcome, is_single) = (Outcome::Unchanged, actions.len() == 1);
        for action in together(ctx, actions).await? {
            match ctx.propose(action).await? {
                Ok(own) => outcome = if is_single { own } else { Outcome::Changed },
                Err(rejected) if self.is_outdated(&rejected) => return Ok(None),
                Err(rejected) => return Err((self.explain)(rejected)),
            }
        }
        Ok(Some(outcome))
    }
}

/// Joins commands into one, unless a controller of the previous release could not apply that.
pub(super) async fn together(ctx: &Context, actions: Vec<Action>) -> Result<Vec<Action>> {
    let can_join = actions.len() > 1 && ctx.cluster().has_feature(ATOMIC_CHANGES).await?;
    Ok(if can_join {
        vec![Action::Together { actions }]
    } else {
        actions
    })
}

/// Refuses a plan with a consequence whose ID is not in the list `confirmed`.
pub fn ensure_confirmed(plan: &Plan, confirmed: &str) -> Result<()> {
    let new = plan
        .risks()
        .filter(|risk| !confirmed.split(',').any(|id| id.trim() == risk.id));
    let new: Vec<_> = new.map(|risk| risk.message.as_str()).collect();
    if new.is_empty() {
        return Ok(());
    }
    Err(OperationError::coded(
        PLAN_CHANGED,
        "the request now has consequences that were not confirmed".to_owned(),
        new.join("\n"),
        "nothing was changed; to accept these too, repeat the request",
    ))
}

/// What an operation has while it drafts.
#[derive(Debug)]
pub struct Attempt<'a> {
    /// The request's context.
    pub ctx: &'a Context,
    view: Option<ReadView>,
    /// Held until the commit.
    turn: Option<MutexGuard<'a, ()>>,
}

impl Attempt<'_> {
    /// The view from which the change is drafted. Cancel-safe.
    pub async fn view(&mut self) -> Result<&mut ReadView> {
        let view = match self.view.take() {
            Some(view) => view,
            None => self.ctx.read_view().await?,
        };
        Ok(self.view.insert(view))
    }

    fn is_overtaken(&self) -> bool {
        self.view.as_ref().is_some_and(ReadView::is_overtaken)
    }

    /// Ends the read before a wait. The next view is a new one.
    pub(super) fn end_read(&mut self) {
        self.view = None;
    }

    /// Asks the nodes, and takes the turn of the [removal guard](crate::removal_guard). Read again afterwards.
    pub(super) async fn guard(&mut self, questions: Vec<Question>) -> Evidence {
        self.end_read();
        let (evidence, turn) = removal_guard::acquire(self.ctx.cluster(), questions).await;
        self.turn = Some(turn);
        evidence
    }

    /// The revision that the caller expects, unless an earlier attempt has changed it itself.
    pub(super) fn expected(&self, revision: Option<u64>) -> Option<u64> {
        revision.filter(|_| !self.ctx.has_committed())
    }
}

/// An operation's draft in progress.
pub type Drafting<'v> = BoxFuture<'v, Result<Draft>>;

type Operation<'a> = dyn for<'v> Fn(&'v mut Attempt<'a>) -> Drafting<'v> + Send + Sync + 'a;

/// Makes the change that `draft` describes, or only plans it.
pub fn run<'a>(
    ctx: &'a Context,
    options: Options,
    draft: impl for<'v> Fn(&'v mut Attempt<'a>) -> Drafting<'v> + Send + Sync + 'a,
) -> Running<'a> {
    drive(ctx, options, Box::new(draft))
}

/// The part of [`run`] that is compiled only once.
fn drive<'a>(ctx: &'a Context, options: Options, operation: Box<Operation<'a>>) -> Running<'a> {
    Box::pin(async move {
        let mut reports = ctx.cluster().observed.changes();
        let (mut attempts, mut has_waited_for_room) = (0, false);
        while attempts < MAX_ATTEMPTS {
            let (view, turn) = (None, None);
            let mut attempt = Attempt { ctx, view, turn };
            let may_repeat = attempts + 1 < MAX_ATTEMPTS;
            let draft = match operation(&mut attempt).await {
                Err(_) if may_repeat && attempt.is_overtaken() => {
                    attempts += 1;
                    continue;
                }
                Err(error @ OperationError::NoPlacement(..)) => {
                    // A new leader may still be waiting for the nodes. Neither the read nor the turn is held meanwhile.
                    let observed = attempt.view.take().map(ReadView::end);
                    drop(attempt);
                    match observed {
                        Some(observed)
                            if ctx
                                .cluster()
                                .wait_for_expected_nodes(&observed, &mut reports)
                                .await =>
                        {
                            continue;
                        }
                        _ if !std::mem::replace(&mut has_waited_for_room, true)
                            && expendable::wait_for_any_room(ctx).await? =>
                        {
                            continue;
                        }
                        _ => return Err(error),
                    }
                }
                drafted => drafted?,
            };
            if options.dry_run {
                attempt.turn = None;
                let planned = draft.preview(ctx, attempt.view().await?).await;
                if !(may_repeat && attempt.is_overtaken()) {
                    return planned;
                }
            } else {
                draft.ensure_confirmed(&mut attempt).await?;
                attempt.end_read();
                if let Some(outcome) = draft.propose(ctx).await? {
                    return Ok(Done::Applied(outcome));
                }
            }
            attempts += 1;
        }
        Err(contended())
    })
}

/// Like [`run`], for a change that a later view would not alter. The caller must hold no read view.
pub fn submit(ctx: &Context, options: Options, draft: Draft) -> Running<'_> {
    Box::pin(async move {
        if options.dry_run {
            return draft.preview(ctx, &mut ctx.read_view().await?).await;
        }
        let (view, turn) = (None, None);
        draft.ensure_confirmed(&mut Attempt { ctx, view, turn }).await?;
        draft.propose(ctx).await?.map(Done::Applied).ok_or_else(contended)
    })
}
