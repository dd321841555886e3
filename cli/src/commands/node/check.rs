//! `storctl node check`: tests the prerequisites of nodes, or of this machine, and prints the remedies.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Stdio;

use futures_util::{StreamExt as _, stream};
use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::{CheckResult, NodeCheck, NodeFinding, Page};
use stor_input::text::printable;

use crate::commands::completion;
use crate::context::Context;
use crate::duration::seconds;
use crate::error::{Exit, Failure};
use crate::global_options::Global;
use crate::output::table::{Cell, Column, Table, Tone, paint};
use crate::output::{Output, width};
use crate::parse;

/// Maximum number of nodes that are checked at a time. Each exchanges 32 MiB at most.
const MAX_CONCURRENT_CHECKS: usize = 8;
/// Maximum number of node names in one line.
const MAX_NAMES: usize = 8;
/// The node name in the result of `--local`.
const LOCAL: &str = "local";

/// Arguments of `storctl node check`.
#[derive(Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// Node names [default: all nodes]
    #[arg(value_name = "NAME", add = completion::nodes(), value_parser = parse::existing)]
    names: Vec<String>,
    /// Check the kernel modules and LVM of this machine, without a cluster
    #[arg(long, conflicts_with = "names")]
    pub(crate) local: bool,
}

/// Checks nodes of the cluster.
pub(super) async fn run(context: &Context, args: CheckArgs) -> Result<(), Failure> {
    let names = node_names(context, args.names).await.map_err(explain)?;
    if names.is_empty() {
        return Err(Failure::failed("the cluster has no nodes to check")
            .help("to check this machine, run `storctl node check --local`"));
    }
    context.preview_steps(vec![format!("check {}", some_of(&names))])?;
    let responses = stream::iter(&names).map(|name| context.client.send(calls::check_node(name)));
    let responses = responses.buffer_unordered(MAX_CONCURRENT_CHECKS);
    let mut responses =
        std::pin::pin!(responses.take_until(tokio::time::sleep_until(context.deadline.into())));
    let (mut checks, mut interruption) = (Vec::new(), None);
    while let Some(response) = responses.next().await {
        match response {
            Ok(check) => checks.push(check),
            Err(error) => {
                interruption = Some(explain(error));
                break;
            }
        }
    }
    checks.sort_by(|a, b| a.node.cmp(&b.node));
    if checks.len() == names.len() {
        return report(&context.out, checks);
    }
    let title = format!(
        "checked only {} of {} nodes within {}",
        checks.len(),
        names.len(),
        seconds(context.timeout)
    );
    if !checks.is_empty() {
        print(&context.out, checks)?;
    }
    Err(interruption
        .unwrap_or_else(|| Failure::new(Exit::TimedOut, title).help("raise --timeout, or name fewer nodes")))
}

/// The given nodes, which must exist, or all nodes.
async fn node_names(context: &Context, given: Vec<String>) -> Result<BTreeSet<String>, Error> {
    if given.is_empty() {
        let nodes = context.client.nodes().await?;
        return Ok(nodes.into_iter().map(|node| node.name).collect());
    }
    for name in &given {
        context.client.node(name).await?;
    }
    Ok(given.into_iter().collect())
}

fn explain(error: Error) -> Failure {
    let failure = Failure::from(error);
    if failure.exit != Exit::Unreachable {
        return failure;
    }
    let help = format!(
        "{}\nif this machine has no cluster yet, check it with `storctl node check --local`",
        failure.help
    );
    failure.help(help)
}

/// Checks this machine. `stor-satellite` runs the tests, so they are those of a node.
pub(crate) async fn run_local(global: &Global, out: &Output) -> Result<(), Failure> {
    if global.dry_run {
        return out.step("check this machine".to_owned());
    }
    let sibling = std::env::current_exe().map(|exe| exe.with_file_name("stor-satellite"));
    let program = sibling.ok().filter(|path| path.exists());
    let program = program.unwrap_or_else(|| PathBuf::from("stor-satellite"));
    let failed = |detail: String| {
        Failure::failed(format!("cannot run `{} check`", program.display()))
            .detail(detail)
            .help("install stor-satellite of the same version as storctl, in the same directory")
    };
    let mut command = tokio::process::Command::new(&program);
    let output = command
        .arg("check")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(global.timeout, output).await.map_err(|_| {
        let title = format!("the check did not finish within {}", seconds(global.timeout));
        Failure::new(Exit::TimedOut, title).help("raise --timeout")
    })?;
    let output = output.map_err(|error| failed(error.to_string()))?;
    let findings = serde_json::from_slice(&output.stdout).map_err(|error| {
        let stderr = String::from_utf8_lossy(&output.stderr);
        failed(
            stderr
                .lines()
                .next()
                .map_or_else(|| error.to_string(), str::to_owned),
        )
    })?;
    if !rustix::process::geteuid().is_root() {
        out.remark("satellites run as root; to see what they would find, repeat the check with sudo");
    }
    out.remark("clocks and data paths are checked once the machine is a node: storctl node check NAME");
    report(out, vec![NodeCheck::new(LOCAL, findings)])
}

/// Prints the results. Fails if a node failed or could not be checked.
fn report(out: &Output, checks: Vec<NodeCheck>) -> Result<(), Failure> {
    let mut by_result: BTreeMap<CheckResult, BTreeSet<String>> = BTreeMap::new();
    for check in checks.iter().filter(|check| check.result > CheckResult::Warning) {
        by_result
            .entry(check.result)
            .or_default()
            .insert(check.node.clone());
    }
    let (count, total) = (by_result.values().map(BTreeSet::len).sum::<usize>(), checks.len());
    print(out, checks)?;
    if count == 0 {
        return Ok(());
    }
    let line = |(result, nodes): (&CheckResult, _)| format!("{}: {}", label(*result).0, some_of(nodes));
    let lines: Vec<_> = by_result.iter().rev().map(line).collect();
    Err(
        Failure::failed(format!("{count} of {total} nodes did not pass the check"))
            .detail(lines.join("\n"))
            .help("apply the remedies, then repeat the check"),
    )
}

fn print(out: &Output, items: Vec<NodeCheck>) -> Result<(), Failure> {
    out.object(&Page::of(items), |page| {
        table(&page.items).render(width()) + &remedies(&page.items)
    })
}

fn label(result: CheckResult) -> (&'static str, Tone) {
    match result {
        CheckResult::Passed => ("passed", Tone::Good),
        CheckResult::Warning => ("warning", Tone::Warn),
        CheckResult::TooOld => ("too old", Tone::Bad),
        CheckResult::Offline => ("offline", Tone::Bad),
        CheckResult::Failed => ("failed", Tone::Bad),
    }
}

/// The tests of one check that passed share a row. Every other finding has its own.
fn table(checks: &[NodeCheck]) -> Table {
    let mut table = Table::new(&["NODE", "CHECK", "RESULT", "DETAIL"].map(Column::left));
    for check in checks {
        for findings in check.findings.chunk_by(|a, b| a.check == b.check) {
            let (passed, others): (Vec<_>, Vec<_>) = findings
                .iter()
                .partition(|finding| finding.result == CheckResult::Passed);
            let mut row = |finding: &NodeFinding, detail: &str| {
                let (result, tone) = label(finding.result);
                let (node, name) = (check.node.as_str(), finding.check.as_str());
                table.row([node.into(), name.into(), Cell::new(result, tone), detail.into()]);
            };
            match passed.first() {
                Some(first) if first.subject.is_empty() => row(first, &first.message),
                Some(first) => {
                    let subjects: Vec<_> = passed.iter().map(|finding| finding.subject.as_str()).collect();
                    row(first, &subjects.join(", "));
                }
                None => {}
            }
            for finding in others {
                row(finding, &finding.message);
            }
        }
    }
    table
}

/// Lists each remedy once with its nodes, the most urgent first.
fn remedies(checks: &[NodeCheck]) -> String {
    let mut all: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    for check in checks {
        for finding in check.findings.iter().filter(|finding| !finding.remedy.is_empty()) {
            let key = (std::cmp::Reverse(finding.result), &finding.check, &finding.remedy);
            all.entry(key).or_default().insert(check.node.clone());
        }
    }
    let paragraphs = all.iter().map(|((result, check, remedy), nodes)| {
        let ((result, tone), nodes) = (label(result.0), some_of(nodes));
        let heading = format!("{} on {}", printable(check), printable(&nodes));
        format!("\n{}: {heading}\n  {}\n", paint(tone, result), printable(remedy))
    });
    paragraphs.collect()
}

fn some_of(names: &BTreeSet<String>) -> String {
    let shown: Vec<_> = names.iter().take(MAX_NAMES).map(String::as_str).collect();
    match names.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    fn node(name: &str, result: CheckResult) -> NodeCheck {
        let findings = vec![
            NodeFinding::passed("clock", "", "the clock is right"),
            NodeFinding::passed("lvm", "lvm", "lvm is installed"),
            NodeFinding::new("lvm", "thin_check", result, "thin_check is missing", "install it"),
            NodeFinding::passed("lvm", "thin_ls", "thin_ls is installed"),
        ];
        NodeCheck::new(name, findings)
    }

    #[test]
    fn warnings_succeed_and_share_their_remedy() {
        let out = Output::new(Format::Table).captured();
        report(
            &out,
            ["s1", "s2"].map(|name| node(name, CheckResult::Warning)).into(),
        )
        .unwrap();
        insta::assert_snapshot!(anstream::adapter::strip_str(&out.take_captured().concat()), @r"
        NODE  CHECK  RESULT   DETAIL
        s1    clock  passed   the clock is right
        s1    lvm    passed   lvm, thin_ls
        s1    lvm    warning  thin_check is missing
        s2    clock  passed   the clock is right
        s2    lvm    passed   lvm, thin_ls
        s2    lvm    warning  thin_check is missing

        warning: lvm on s1, s2
          install it
        ");
    }

    #[test]
    fn failed_and_unchecked_nodes_fail_the_command() {
        for result in [CheckResult::Failed, CheckResult::Offline, CheckResult::TooOld] {
            let out = Output::new(Format::Json).captured();
            let checks = vec![node("s1", CheckResult::Warning), node("s2", result)];
            let failure = report(&out, checks).unwrap_err();
            assert_eq!(failure.exit, Exit::Failed);
            assert_eq!(failure.detail, format!("{}: s2", label(result).0));
            assert_eq!(out.take_captured().len(), 1);
        }
    }
}
