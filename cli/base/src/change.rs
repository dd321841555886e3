//! The one way to send a change to the cluster. It owns the dry run and the confirmation.
//!
//! With `--dry-run`, a command ends at its first change: that prints the plan and returns [`Exit::Planned`] as an
//! error. A command therefore cannot go on by mistake.

use stor_api::calls::Call;
use stor_api::objects::Plan;
use stor_input::text::printable;

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::confirm;

/// A change that may be sent, because the command is not a dry run.
#[derive(Debug)]
#[must_use = "a change does nothing until it is sent"]
pub struct Change<'a, R> {
    context: &'a Context,
    call: Call<R>,
}

impl Context {
    /// Sends a change, or ends a dry run with its plan.
    pub async fn send<R: Clone>(&self, call: Call<R>) -> Result<R, Failure> {
        self.prepare(call).await?.send().await
    }

    /// Like [`Self::send`], for a command that has to ask or to look something up before it sends the change.
    pub async fn prepare<R: Clone>(&self, call: Call<R>) -> Result<Change<'_, R>, Failure> {
        if self.dry_run {
            self.preview(vec![call.clone().dry_run()]).await?;
        }
        Ok(Change { context: self, call })
    }

    /// Sends changes in order, and returns the last response. Several are checked first, so that a refusal changes
    /// nothing.
    pub async fn send_all<R: Clone>(&self, calls: Vec<Call<R>>) -> Result<Option<R>, Failure> {
        if self.dry_run || calls.len() > 1 {
            let dry_runs = calls.iter().map(|call| call.clone().dry_run());
            self.end_dry_run(&self.plan_of(dry_runs.collect()).await?)?;
        }
        let mut response = None;
        for call in calls {
            response = Some(self.client.send(call).await?);
        }
        Ok(response)
    }

    /// Ends a dry run with the plan of changes that the command sends later, one by one.
    pub async fn preview(&self, dry_runs: Vec<Call<Plan>>) -> Result<(), Failure> {
        if self.dry_run {
            self.end_dry_run(&self.plan_of(dry_runs).await?)?;
        }
        Ok(())
    }

    /// Ends a dry run with steps that the controller does not plan.
    pub fn preview_steps(&self, steps: Vec<String>) -> Result<(), Failure> {
        let placement = Vec::new();
        self.end_dry_run(&Plan { steps, placement })
    }

    /// Asks whether to go on, unless `--yes` was given. `command` is what a script must run with that flag.
    pub fn confirm(&self, question: &str, command: &str) -> Result<(), Failure> {
        if self.yes {
            Ok(())
        } else {
            confirm(question, command)
        }
    }

    /// Whether the user will be asked, so that the facts for a question are needed.
    pub fn asks(&self) -> bool {
        !self.yes && !self.dry_run
    }

    async fn plan_of(&self, dry_runs: Vec<Call<Plan>>) -> Result<Plan, Failure> {
        let (mut steps, mut placement) = (Vec::new(), Vec::new());
        for dry_run in dry_runs {
            let plan = self.client.send(dry_run).await?;
            steps.extend(plan.steps);
            placement.extend(plan.placement);
        }
        Ok(Plan { steps, placement })
    }

    fn end_dry_run(&self, plan: &Plan) -> Result<(), Failure> {
        if !self.dry_run {
            return Ok(());
        }
        self.out.plan(plan)?;
        Err(Failure::new(Exit::Planned, "the dry run has ended"))
    }
}

impl<R: Clone> Change<'_, R> {
    /// What the change would do now.
    pub async fn plan(&self) -> Result<Plan, Failure> {
        Ok(self.context.client.send(self.call.clone().dry_run()).await?)
    }

    /// Like [`Context::confirm`], with the steps of the plan and a `warning` as the question.
    pub async fn confirm_plan(&self, warning: &str, command: &str) -> Result<(), Failure> {
        if !self.context.asks() {
            return Ok(());
        }
        let steps = self.plan().await?.steps;
        let lines = steps.iter().map(|step| format!("will {}\n", printable(step)));
        confirm(&(lines.collect::<String>() + warning), command)
    }

    pub async fn send(self) -> Result<R, Failure> {
        Ok(self.context.client.send(self.call).await?)
    }
}
