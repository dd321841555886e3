//! How a [`Failure`] is printed on standard error: as text, or as one JSON or YAML document.

use std::process::ExitCode;

use anstyle::{AnsiColor, Style};
use serde::Serialize;
use stor_api::objects::PlacementVerdict;
use stor_input::text::printable;

use super::table::{Cell, Column, Table, Tone};
use super::{Format, stderr};
use crate::error::{Exit, Failure};

/// Machine-readable form of a failure: the API's problem document if a controller rejected the request, and
/// the same structure for client-side errors.
#[derive(Debug, Serialize)]
struct Document<'a> {
    #[serde(rename = "type")]
    kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<u16>,
    title: &'a str,
    detail: &'a str,
    remedy: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    placement: &'a [PlacementVerdict],
    exit_status: u8,
}

impl Failure {
    /// Renders the failure as coloured text for standard error.
    pub fn render(&self) -> String {
        let red = Style::new().bold().fg_color(Some(AnsiColor::Red.into()));
        let cyan = Style::new().bold().fg_color(Some(AnsiColor::Cyan.into()));
        let mut text = format!("{red}error:{red:#} {}\n", printable(self.title.trim_end()));
        for line in self.detail.lines() {
            text.extend([format!("  {}\n", printable(line))]);
        }
        if !self.placement.is_empty() {
            text.push('\n');
            for line in placement_table(&self.placement).render(None).lines() {
                text.extend([format!("  {line}\n")]);
            }
            text.push('\n');
        }
        if !self.help.is_empty() {
            let lines: Vec<_> = self.help.lines().map(printable).collect();
            text.extend([format!("{cyan}help:{cyan:#} {}\n", lines.join("\n"))]);
        }
        text
    }

    /// Builds the document that is written to standard error if the output format is JSON or YAML.
    fn document(&self) -> Document<'_> {
        let problem = self.problem.as_deref();
        Document {
            kind: match problem {
                Some(problem) => problem.kind.clone(),
                None => format!("urn:stor:problem:{}", self.exit.problem_code()),
            },
            status: problem.map(|problem| problem.status),
            title: self.title.trim_end(),
            detail: problem.map_or(self.detail.as_str(), |problem| problem.detail.as_str()),
            remedy: &self.help,
            placement: &self.placement,
            exit_status: self.exit as u8,
        }
    }

    /// Prints the failure to standard error in the requested format and returns the exit status.
    pub fn report(&self, format: Format) -> ExitCode {
        match format {
            _ if self.quiet => stderr::flush(format, Some(self.exit as u8)),
            Format::Table | Format::Name => stderr::write(&self.render()),
            Format::Json | Format::Yaml => stderr::report(format, &self.document()),
        }
        ExitCode::from(self.exit as u8)
    }
}

impl Exit {
    /// Returns the last segment of the problem type URN.
    fn problem_code(self) -> &'static str {
        match self {
            Self::Planned => "planned",
            Self::Failed => "failed",
            Self::Usage => "usage",
            Self::NotFound => "not-found",
            Self::Conflict => "conflict",
            Self::Unauthorized => "unauthorized",
            Self::Unreachable => "unreachable",
            Self::TimedOut => "timed-out",
        }
    }
}

/// Builds the placement table: each node with the reason why it was or was not chosen.
pub(super) fn placement_table(verdicts: &[PlacementVerdict]) -> Table {
    let columns = [
        Column::left("NODE"),
        Column::left("POOL"),
        Column::left("CHOSEN"),
        Column::left("REASON"),
    ];
    let mut table = Table::new(&columns);
    for verdict in verdicts {
        let chosen = if verdict.chosen {
            Cell::new("yes", Tone::Good)
        } else {
            Cell::new("no", Tone::Warn)
        };
        table.row([
            verdict.node.clone().into(),
            verdict.pool.clone().into(),
            chosen,
            verdict.reason.clone().into(),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_placement_is_rendered_as_a_table_of_nodes() {
        let verdict = |node: &str, pool: &str, chosen, reason: &str| PlacementVerdict {
            node: node.into(),
            pool: pool.into(),
            chosen,
            reason: reason.into(),
        };
        let failure = Failure {
            placement: vec![
                verdict("s1", "sp01", true, ""),
                verdict("s2", "sp01", false, "pool sp01 has not the tag nvme"),
                verdict("k1", "", false, "the node has no pool"),
            ],
            ..Failure::failed("no room for volume db1").detail("2 replicas are asked for, 1 node qualifies")
        }
        .help("add a pool with `storctl pool create`, or ask for fewer replicas");
        insta::assert_snapshot!(anstream::adapter::strip_str(&failure.render()).to_string());
    }
}
