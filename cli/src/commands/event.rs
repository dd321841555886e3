//! The `storctl event` commands.

use clap::Subcommand;
use stor_api::kubernetes::label;
use stor_api::objects::Event;
use stor_input::text::printable;

use crate::context::Context;
use crate::duration::short_time;
use crate::error::Failure;
use crate::output::table::{Cell, Table, Tone, paint};
use crate::output::{Format, print};

/// Subcommands of `storctl event`.
#[derive(Debug, Subcommand)]
pub(crate) enum EventVerb {
    /// List events, oldest first
    List {
        /// Keep printing new events until Ctrl-C; with -o json, print one event per line
        #[arg(short, long)]
        follow: bool,
        /// Show only the newest N events; 0 shows all retained events [default: 100, or 10 with --follow]
        #[arg(long, value_name = "N")]
        limit: Option<usize>,
    },
}

/// Number of events shown without `--limit`.
const DEFAULT_LIMIT: usize = 100;
/// Number of past events shown for context before `--follow` starts streaming.
const DEFAULT_FOLLOW_LIMIT: usize = 10;

/// Runs a `storctl event` subcommand.
pub(crate) async fn run(context: &Context, verb: EventVerb) -> Result<(), Failure> {
    let EventVerb::List { follow, limit } = verb;
    let limit = limit.unwrap_or(if follow {
        DEFAULT_FOLLOW_LIMIT
    } else {
        DEFAULT_LIMIT
    });
    let mut events = context.client.events(0).await?;
    let last = events.last().map_or(0, |event| event.seq);
    events.retain(|event| context.out.selection.matches(event));
    let events = newest(events, limit);
    if !follow {
        return context.out.list(events, "no events found", table);
    }
    for event in &events {
        print(&line(event, context.out.format)?)?;
    }
    let mut stream = context.client.follow_events(last);
    loop {
        let event = stream.next().await?;
        if context.out.selection.matches(&event) {
            print(&line(&event, context.out.format)?)?;
        }
    }
}

/// Returns the last `limit` events, or all events if `limit` is 0.
fn newest(mut events: Vec<Event>, limit: usize) -> Vec<Event> {
    let excess = events.len().saturating_sub(limit);
    if limit > 0 && excess > 0 {
        events.drain(..excess);
    }
    events
}

/// Formats one event of an endless stream, which cannot be printed as a single table or document.
fn line(event: &Event, format: Format) -> Result<String, Failure> {
    match format {
        Format::Json => serde_json::to_string(event)
            .map(|json| format!("{json}\n"))
            .map_err(|e| Failure::failed(format!("cannot encode the event as JSON: {e}"))),
        Format::Yaml => serde_yaml_ng::to_string(event)
            .map(|yaml| format!("---\n{yaml}"))
            .map_err(|e| Failure::failed(format!("cannot encode the event as YAML: {e}"))),
        Format::Table | Format::Name => {
            let word = stor_api::objects::word(&event.severity);
            let tone = Tone::of(word);
            let time = short_time(&event.time);
            Ok(format!(
                "{time}  {}  {:<22}  {:<16}  {}\n",
                paint(tone, &format!("{word:<7}")),
                event.kind,
                printable(&label(&event.object, event.claim.as_deref())),
                printable(&event.message)
            ))
        }
    }
}

fn table(events: &[Event]) -> Table {
    table! { event in events;
        "TIME" left => short_time(&event.time),
        "SEVERITY" left => Cell::state(&event.severity),
        "KIND" left => event.kind.clone(),
        "OBJECT" left => label(&event.object, event.claim.as_deref()),
        "MESSAGE" left => event.message.clone(),
    }
}

#[cfg(test)]
mod tests {
    use stor_api::objects::Severity;

    use super::*;

    fn event(seq: u64, severity: Severity) -> Event {
        Event {
            seq,
            time: "2026-01-01T10:20:30.456789Z".into(),
            severity,
            kind: "replica-removed".into(),
            object: "volume/db1".into(),
            claim: None,
            message: "replica 2 on s2 left the in-sync set: unreachable".into(),
        }
    }

    #[test]
    fn list_and_follow_output() {
        let events = [
            event(1, Severity::Info),
            event(2, Severity::Warning),
            event(3, Severity::Error),
        ];
        let lines: String = events.iter().map(|e| line(e, Format::Table).unwrap()).collect();
        let text = format!("{}\n{lines}", table(&events).render(None));
        insta::assert_snapshot!(anstream::adapter::strip_str(&text).to_string());
    }

    #[test]
    fn limit_keeps_the_newest_events() {
        let events: Vec<Event> = (1..=5).map(|seq| event(seq, Severity::Info)).collect();
        let seqs = |limit| -> Vec<u64> { newest(events.clone(), limit).iter().map(|e| e.seq).collect() };
        assert_eq!(seqs(2), [4, 5]);
        assert_eq!(seqs(9), [1, 2, 3, 4, 5]);
        assert_eq!(seqs(0), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn followed_event_is_one_line_of_json() {
        let text = line(&event(7, Severity::Info), Format::Json).unwrap();
        assert_eq!(text.lines().count(), 1);
        assert_eq!(
            serde_json::from_str::<Event>(&text).unwrap(),
            event(7, Severity::Info)
        );
    }
}
