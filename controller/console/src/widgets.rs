//! The elements that pages are built from.

use maud::{Markup, Render, html};
use serde::Serialize;
use stor_api::kubernetes;
use stor_api::objects::{Controller, Event, Limits, PlacementVerdict, volume_of};
use stor_api::problem::Problem;
use stor_api::size;
use stor_client::tone::Tone;
use stor_input::text::printable;

use crate::api::encode;
pub(crate) use crate::table::table;

/// The API's word for a state, such as `in-sync`.
pub(crate) fn word(state: &impl Serialize) -> String {
    let value = serde_json::to_value(state).unwrap_or_default();
    value.as_str().unwrap_or_default().to_owned()
}

/// The colour class of a state.
pub(crate) fn tone(word: &str) -> &'static str {
    match Tone::of(word) {
        Tone::Good => "good",
        Tone::Warn => "warn",
        Tone::Bad => "bad",
        Tone::Plain | Tone::Faint => "neutral",
    }
}

/// A state as a coloured label. The text carries the meaning, so the colour is never needed.
pub(crate) fn badge(state: &impl Serialize) -> Markup {
    let word = word(state);
    html! { span class={ "badge " (tone(&word)) } { (word.replace('-', " ")) } }
}

/// A page heading with buttons.
pub(crate) fn heading(title: impl Render, buttons: impl Render) -> Markup {
    html! { div.heading { h1 { (title) } div.buttons { (buttons) } } }
}

/// A box with a title and buttons.
pub(crate) fn card(title: &str, buttons: impl Render, content: impl Render) -> Markup {
    html! { section.card { div.heading { h2 { (title) } div.buttons { (buttons) } } (content) } }
}

/// A button that shows more buttons, or nothing if there are none.
pub(crate) fn menu(buttons: &Markup) -> Markup {
    // The links name their object, so the script does not keep a menu open once its row stands for another one.
    let id = format!(
        "menu-{:.16}",
        blake3::hash(buttons.0.as_bytes()).to_hex().as_str()
    );
    html! { @if !buttons.0.is_empty() {
        button.button type="button" popovertarget=(id) { "More" }
        div.menu id=(id) popover { (buttons) }
    } }
}

/// A field that filters the page as the user types.
pub(crate) fn search(value: &str, hint: &str) -> Markup {
    html! { form.filters method="get" role="search" {
        input type="search" name="search" value=(value) aria-label="Search" placeholder=(hint) autocomplete="off";
        noscript { button { "Search" } }
    } }
}

/// Labelled values. Those without content are left out.
pub(crate) fn facts(entries: &[(&str, Markup)]) -> Markup {
    let entries = entries.iter().filter(|(_, value)| !value.0.is_empty());
    html! { dl { @for (label, value) in entries { dt { (label) } dd { (value) } } } }
}

/// Text from the cluster. Besides HTML, characters that reorder text are escaped.
pub(crate) fn text(value: impl AsRef<str>) -> Markup {
    html! { (printable(value.as_ref())) }
}

pub(crate) fn optional(value: Option<&String>) -> Markup {
    text(value.map_or("", String::as_str))
}

pub(crate) fn number(value: impl std::fmt::Display) -> Markup {
    html! { (value) }
}

pub(crate) fn bytes(value: u64) -> Markup {
    html! { (size::format(value)) }
}

/// A list of tags or properties.
pub(crate) fn chips<T: AsRef<str>>(values: impl IntoIterator<Item = T>) -> Markup {
    html! { @for value in values { span.chip { (text(value)) } " " } }
}

pub(crate) fn properties<'a>(all: impl IntoIterator<Item = (&'a String, &'a String)>) -> Markup {
    chips(all.into_iter().map(|(key, value)| format!("{key}={value}")))
}

/// A time in UTC, as `storctl` and the logs show it.
pub(crate) fn time(value: &str) -> Markup {
    let short = value
        .parse::<jiff::Timestamp>()
        .map(|time| time.strftime("%Y-%m-%d %H:%M:%SZ").to_string());
    html! { time datetime=(value) { (short.as_deref().unwrap_or(value)) } }
}

/// How long ago a time was. The time itself is the tooltip.
pub(crate) fn age(value: &str) -> Markup {
    let Ok(then) = value.parse::<jiff::Timestamp>() else {
        return text(value);
    };
    let age = stor_input::duration::age(then, jiff::Timestamp::now());
    let label = age.map_or_else(|| "unknown age".to_owned(), |seconds| duration(seconds) + " ago");
    html! { time datetime=(value) title=(value) { (label) } }
}

fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// When a pool will be full at its current rate of growth.
pub(crate) fn forecast(full_in_seconds: Option<u64>) -> Markup {
    html! { @if let Some(seconds) = full_in_seconds { span.muted { "full in about " (duration(seconds)) } } }
}

pub(crate) fn limits(limits: &Limits) -> Markup {
    let iops = limits.iops.map(|iops| format!("{iops} IOPS"));
    let bandwidth = limits
        .bytes_per_second
        .map(|bytes| format!("{}/s", size::format(bytes)));
    chips(iops.into_iter().chain(bandwidth))
}

pub(crate) fn controller_url(controller: &Controller) -> String {
    format!("https://{}", stor_pki::host_and_port(&controller.api_address))
}

/// A link to the page of a volume, node, target, schedule or mirror.
pub(crate) fn link(kind: &str, name: &str) -> Markup {
    html! { a href={ "/ui/" (kind) "s/" (encode(name)) } { (text(name)) } }
}

/// A link to the page of a volume. Its claim comes first, because that is the name that its user knows.
pub(crate) fn volume(name: &str, claim: Option<&str>) -> Markup {
    html! { a href={ "/ui/volumes/" (encode(name)) } { (known_as(name, claim)) } }
}

/// A name, below the claim that it belongs to.
pub(crate) fn known_as(name: &str, claim: Option<&str>) -> Markup {
    html! { @if let Some(claim) = claim { (text(claim)) " " span.alias { (text(name)) } } @else { (text(name)) } }
}

/// The object of an event or a health check, such as `volume/db1`, as a link if it has a page.
pub(crate) fn object(path: &str, claim: Option<&str>) -> Markup {
    let parts: Vec<&str> = path.split('/').collect();
    let page = match parts[..] {
        _ if let Some(name) = volume_of(path) => format!("/ui/volumes/{}", encode(name)),
        ["node", name] | ["pool", _, name] => format!("/ui/nodes/{}", encode(name)),
        ["pool", name] if name.contains(" on ") => format!(
            "/ui/nodes/{}",
            encode(name.rsplit(' ').next().unwrap_or_default())
        ),
        ["target", name] => format!("/ui/targets/{}", encode(name)),
        ["mirror", name] => format!("/ui/mirrors/{}", encode(name)),
        ["schedule", _] => "/ui/schedules".to_owned(),
        ["remote" | "backup", ..] => "/ui/backups".to_owned(),
        ["webhook", _] => "/ui/webhooks".to_owned(),
        ["controller", _] => "/ui/controllers".to_owned(),
        _ => return text(path),
    };
    html! { a href=(page) { (text(kubernetes::label(path, claim))) } }
}

/// A bar for `used` of `limit`, which changes its colour at 80 and 90 percent as the health checks do.
pub(crate) fn usage(used: u64, limit: u64, label: &str) -> Markup {
    let percent = u128::from(used) * 100 / u128::from(limit.max(1));
    let tone = match percent {
        0..80 => "neutral",
        80..90 => "warn",
        _ => "bad",
    };
    html! { div.usage { progress class=(tone) max="100" value=(percent) aria-label=(label) {} span { (label) } } }
}

pub(crate) fn capacity(free: u64, total: u64) -> Markup {
    if total == 0 {
        return html! { span.muted { "not reported" } };
    }
    let used = total.saturating_sub(free);
    usage(
        used,
        total,
        &format!("{} of {}", size::format(used), size::format(total)),
    )
}

pub(crate) fn progress(percent: f64) -> Markup {
    let label = format!("{percent:.0} %");
    html! { div.usage { progress.neutral max="100" value=(percent) aria-label=(label) {} span { (label) } } }
}

/// A command or a secret, with a button that copies it.
pub(crate) fn command(line: &str) -> Markup {
    html! { div.command { code { (line) } button type="button" data-copy { "Copy" } } }
}

/// A sentence in which text between backquotes is code.
pub(crate) fn sentence(value: &str) -> Markup {
    html! { @for (index, part) in value.split('`').enumerate() {
        @if index % 2 == 0 { (text(part)) } @else { code { (text(part)) } }
    } }
}

pub(crate) fn problem(problem: &Problem) -> Markup {
    html! {
        div.notice.bad role="alert" { (problem_text(problem)) }
        (placement(&problem.placement))
    }
}

pub(crate) fn problem_text(problem: &Problem) -> Markup {
    html! {
        p.title { (text(&problem.title)) }
        // With a placement, the detail only repeats the table.
        @for line in problem.detail.lines().filter(|_| problem.placement.is_empty()) { p { (sentence(line)) } }
        @if !problem.remedy.is_empty() { p.remedy { (sentence(&problem.remedy)) } }
    }
}

/// Which nodes get a replica, and why the others do not.
pub(crate) fn placement(verdicts: &[PlacementVerdict]) -> Markup {
    let rows = verdicts.iter().map(|one| {
        let chosen = if one.chosen {
            badge(&"yes")
        } else {
            html! { span.muted { "no" } }
        };
        [text(&one.node), text(&one.pool), chosen, text(&one.reason)]
    });
    html! { @if !verdicts.is_empty() { (table(["Node", "Pool", "Chosen", "Reason"], rows, "")) } }
}

pub(crate) fn events(events: &[Event], empty: &str) -> Markup {
    let rows = events.iter().map(|event| {
        [
            time(&event.time),
            badge(&event.severity),
            object(&event.object, event.claim.as_deref()),
            sentence(&event.message),
        ]
    });
    table(["Time", "Severity", "Object", "Message"], rows, empty)
}
