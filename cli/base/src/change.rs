//! The one way to send a change to the cluster. It owns the dry run and the confirmation.
//!
//! With `--dry-run`, a command ends at its first change: that prints the plan and returns [`Exit::Planned`] as an
//! error. A command therefore cannot go on by mistake.
//!
//! Every other change is planned first, too. At a terminal, the user is asked if the controller names a consequence.
//! A script proceeds with a warning, unless the command calls one of the `confirm` methods: those have always
//! needed `--yes`.
//!
//! A request names the consequences that the user saw at the terminal, so the controller refuses it if it has gained
//! others while the question was open.

use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use stor_api::calls::Call;
use stor_api::objects::Plan;
use stor_input::text::printable;

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::{confirm, is_interactive, note};

/// A change that may be sent, because the command is not a dry run.
#[derive(Debug)]
#[must_use = "a change does nothing until it is sent"]
pub struct Change<'a, R> {
    context: &'a Context,
    call: Call<R>,
    shown: OnceLock<Option<String>>,
}

impl Context {
    /// Sends a change, or ends a dry run with its plan.
    pub async fn send<R>(&self, call: Call<R>) -> Result<R, Failure> {
        self.prepare(call).await?.send().await
    }

    /// Like [`Self::send`], for a command that has to ask or to look something up before it sends the change.
    pub async fn prepare<R>(&self, call: Call<R>) -> Result<Change<'_, R>, Failure> {
        if self.dry_run {
            self.preview(vec![call.clone().dry_run()]).await?;
        }
        Ok(Change {
            context: self,
            call,
            shown: OnceLock::new(),
        })
    }

    /// Sends changes in order, and returns the last response. Several are checked first, so that a refusal changes
    /// nothing.
    pub async fn send_all<R>(&self, calls: Vec<Call<R>>) -> Result<Option<R>, Failure> {
        if let [call] = calls.as_slice() {
            return self.send(call.clone()).await.map(Some);
        }
        let dry_runs = calls.iter().map(|call| call.clone().dry_run());
        let plan = self.plan_of(dry_runs.collect()).await?;
        self.accept(&plan)?;
        self.send_planned(&plan, calls).await
    }

    /// Sends the changes of a `plan` that was [accepted](Self::accept).
    pub async fn send_planned<R>(&self, plan: &Plan, calls: Vec<Call<R>>) -> Result<Option<R>, Failure> {
        // The plans of the later changes were made without the first, so they cannot be compared.
        let (mut confirmed, mut response) = (self.confirmation(plan), None);
        for call in calls {
            response = Some(self.client.send(call.confirmed(confirmed.take())).await?);
        }
        Ok(response)
    }

    /// Ends a dry run with the plan of changes that the command sends later, one by one.
    pub async fn preview(&self, dry_runs: Vec<Call<Plan>>) -> Result<(), Failure> {
        if self.dry_run {
            self.accept(&self.plan_of(dry_runs).await?)?;
        }
        Ok(())
    }

    /// Ends a dry run with steps that the controller does not plan.
    pub fn preview_steps(&self, steps: Vec<String>) -> Result<(), Failure> {
        self.accept(&Plan::new(steps, Vec::new()))
    }

    /// The plan of several changes together.
    pub async fn plan_of(&self, dry_runs: Vec<Call<Plan>>) -> Result<Plan, Failure> {
        let mut plan = Plan::default();
        for dry_run in dry_runs {
            plan.append(self.client.send(dry_run).await?);
        }
        Ok(plan)
    }

    /// Ends a dry run with `plan`. Otherwise shows its consequences, unless the user has confirmed the command, and
    /// asks at a terminal. The changes of the plan may be sent afterwards.
    pub fn accept(&self, plan: &Plan) -> Result<(), Failure> {
        if self.dry_run {
            self.out.plan(plan)?;
            return Err(Failure::new(Exit::Planned, "the dry run has ended"));
        }
        let risks = risks(plan).filter(|_| !self.is_confirmed.load(Ordering::Relaxed));
        match risks {
            Some(risks) if !self.yes && is_interactive() => confirm(&risks.join("\n"), "")?,
            Some(risks) => risks.iter().for_each(|risk| note(&format!("warning: {risk}"))),
            None => {}
        }
        for text in &plan.notes {
            self.out.remark(&printable(text));
        }
        Ok(())
    }

    /// Asks whether to go on, unless `--yes` was given. `command` is what a script must run with that flag.
    pub fn confirm(&self, question: &str, command: &str) -> Result<(), Failure> {
        if !self.yes {
            confirm(question, command)?;
        }
        self.is_confirmed.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Like [`Self::confirm`], with the consequences of a plan as the question, or else its steps.
    pub fn confirm_risks(&self, plan: &Plan, command: &str) -> Result<(), Failure> {
        let question = risks(plan).map_or_else(|| steps(plan), |risks| risks.join("\n"));
        self.confirm(question.trim_end(), command)
    }

    /// What binds a request to `plan`, if a user at a terminal has seen it. A script is not bound.
    pub fn confirmation(&self, plan: &Plan) -> Option<String> {
        (self.asks() && is_interactive()).then(|| plan.confirmation())
    }

    /// Whether the user will be asked, so that the facts for a question are needed.
    pub fn asks(&self) -> bool {
        !self.yes && !self.dry_run
    }
}

/// The messages of the consequences that need a confirmation, if there are any.
fn risks(plan: &Plan) -> Option<Vec<String>> {
    let messages: Vec<String> = plan
        .risks()
        .map(|risk| printable(&risk.message).into_owned())
        .collect();
    (!messages.is_empty()).then_some(messages)
}

fn steps(plan: &Plan) -> String {
    let lines: Vec<String> = plan
        .steps
        .iter()
        .map(|step| format!("will {}\n", printable(step)))
        .collect();
    lines.concat()
}

impl<R> Change<'_, R> {
    /// What the change would do now. The request is bound to the first plan, from which any question is made.
    pub async fn plan(&self) -> Result<Plan, Failure> {
        let plan = self.context.client.send(self.call.clone().dry_run()).await?;
        self.shown.get_or_init(|| self.context.confirmation(&plan));
        Ok(plan)
    }

    /// The plan for a question. It is empty if the user is not asked.
    async fn plan_to_ask(&self) -> Result<Plan, Failure> {
        if self.context.asks() {
            self.plan().await
        } else {
            Ok(Plan::default())
        }
    }

    /// Like [`Context::confirm_risks`], for this change.
    pub async fn confirm(&self, command: &str) -> Result<(), Failure> {
        self.context.confirm_risks(&self.plan_to_ask().await?, command)
    }

    /// Like [`Context::confirm`], with the whole plan and a `warning` as the question.
    pub async fn confirm_plan(&self, warning: &str, command: &str) -> Result<(), Failure> {
        let plan = self.plan_to_ask().await?;
        let notes: Vec<_> = plan
            .notes
            .iter()
            .map(|text| format!("note: {}\n", printable(text)))
            .collect();
        let mut lines = risks(&plan).unwrap_or_default();
        lines.push(warning.to_owned());
        let question = steps(&plan) + &notes.concat() + &lines.join("\n");
        self.context.confirm(question.trim_end(), command)
    }

    /// Sends a change whose response has the notes of its plan, and whose consequences, if any, were confirmed.
    pub async fn send_without_plan(self) -> Result<R, Failure> {
        let call = self.call.confirmed(self.shown.into_inner().flatten());
        Ok(self.context.client.send(call).await?)
    }

    pub async fn send(self) -> Result<R, Failure> {
        match self.plan().await {
            Ok(plan) => self.context.accept(&plan)?,
            // The request itself is refused in the same way, and only that reaches the audit log.
            Err(refusal)
                if refusal
                    .problem
                    .as_ref()
                    .is_some_and(|problem| problem.status < 500) => {}
            Err(failure) => return Err(failure),
        }
        self.send_without_plan().await
    }
}
