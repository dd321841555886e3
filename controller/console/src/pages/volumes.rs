//! The list of volumes, with search, filters, sorting and paging.

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use stor_api::kubernetes::label;

use crate::actions::{self, button};
use crate::params::{Params, SELECTION};
use crate::session::Session;
use crate::state::Console;
use crate::table::{Column, table_of};
use crate::volume_index::{Summary, is_found};
use crate::widgets::{self, link, text};

const PAGE_SIZE: usize = actions::MAX_SELECTED;

/// The states, worst first.
const STATES: [&str; 9] = [
    "failed",
    "suspended",
    "catalogue-behind",
    "restore-incomplete",
    "degraded",
    "unknown",
    "creating",
    "deleting",
    "healthy",
];

/// The choices of the filter for volumes without a recent backup.
const BACKUP_AGES: [&str; 4] = ["1h", "24h", "7d", "30d"];

/// The filters that links from other pages set.
const LINKED_FILTERS: [&str; 3] = ["node", "class", "tenant"];

pub(crate) async fn page(State(console): State<Console>, session: Session) -> Response {
    let has_changed = !session.query.get("done").is_empty();
    let volumes = console
        .volumes
        .get(&session.api, session.identity.tenant.as_ref(), has_changed)
        .await;
    let can_select = session.may("volumes_change");
    let content = volumes.map(|volumes| {
        html! {
            (widgets::heading("Volumes", button(&session, "volume-create", &[])))
            section.card {
                (filters(&session.query))
                @if can_select { (actions::selection_form(&session)) }
                div #results { (results(&volumes, &session.query, can_select)) }
            }
            (widgets::card("Import", html! {}, html! {
                p.muted { "Create a volume from a raw, qcow2 or VMDK image, or from a block device." }
                (widgets::command("storctl volume import NAME FILE"))
            }))
        }
    });
    session.page("Volumes", content)
}

/// The volumes that match the query, in its order.
fn select<'a>(volumes: &'a [Summary], query: &Params) -> Vec<&'a Summary> {
    let (search, state) = (query.get("search"), query.get("state"));
    let [node, class, tenant] = LINKED_FILTERS.map(|name| query.get(name));
    let attached = query.get("attached");
    let max_age = stor_input::duration::seconds(query.get("no_backup_within")).ok();
    let since = max_age.map(|age| jiff::Timestamp::now().as_second().saturating_sub_unsigned(age));
    let matches = |volume: &&Summary| {
        is_found(&volume.search_text, search)
            && (state.is_empty() || volume.state == state)
            && (attached.is_empty() || volume.attached.is_empty() == (attached == "no"))
            && since.is_none_or(|since| lacks_backup(volume, since))
            && (node.is_empty() || volume.nodes.iter().any(|one| one == node))
            && (class.is_empty() || volume.class == class)
            && (tenant.is_empty() || volume.tenant == tenant)
    };
    let mut selected: Vec<&Summary> = volumes.iter().filter(matches).collect();
    match query.get("sort").trim_start_matches('-') {
        "state" => selected.sort_by_key(|volume| STATES.iter().position(|state| *state == volume.state)),
        "size" => selected.sort_by_key(|volume| volume.size_bytes),
        "allocated" => selected.sort_by_key(|volume| volume.allocated_bytes),
        "class" => selected.sort_by_key(|volume| &volume.class),
        "tenant" => selected.sort_by_key(|volume| &volume.tenant),
        "last backup" => selected.sort_by_key(|volume| volume.last_backup),
        "created" => selected.sort_by_key(|volume| &volume.created),
        _ => {}
    }
    if query.get("sort").starts_with('-') {
        selected.reverse();
    }
    selected
}

/// Whether the volume needs backups, and has none of data from after the Unix time `since`.
fn lacks_backup(volume: &Summary, since: i64) -> bool {
    !volume.is_standby
        && volume.state != "deleting"
        && volume.last_backup.is_none_or(|time| {
            time.as_second() < since || stor_input::duration::age(time, jiff::Timestamp::now()).is_none()
        })
}

fn last_backup(volume: &Summary) -> Markup {
    match volume.last_backup {
        _ if volume.is_standby => widgets::badge(&"standby"),
        Some(time) => widgets::age(&time.to_string()),
        None => html! { span.muted { "none" } },
    }
}

fn filters(query: &Params) -> Markup {
    html! {
        form.filters method="get" action="/ui/volumes" role="search" {
            input type="search" name="search" value=(query.get("search")) aria-label="Search"
                placeholder="Search by claim, name, ID or property" autocomplete="off";
            select name="state" aria-label="State" {
                option value="" { "Any state" }
                @for state in STATES { option selected[state == query.get("state")] { (state) } }
            }
            select name="attached" aria-label="Attachment" {
                @for (value, label) in [("", "Attached or not"), ("yes", "Attached"), ("no", "Detached")] {
                    option value=(value) selected[value == query.get("attached")] { (label) }
                }
            }
            select name="no_backup_within" aria-label="Last backup" {
                option value="" { "Backed up or not" }
                @for age in BACKUP_AGES { option value=(age) selected[age == query.get("no_backup_within")] { "No backup within " (age) } }
            }
            @for name in LINKED_FILTERS.into_iter().filter(|name| !query.get(name).is_empty()) {
                label.switch { input type="checkbox" name=(name) value=(query.get(name)) checked; (name) " " (text(query.get(name))) }
            }
            input type="hidden" name="sort" value=(query.get("sort"));
            noscript { button { "Search" } }
        }
    }
}

fn results(volumes: &[Summary], query: &Params, can_select: bool) -> Markup {
    // A clone exists only once the snapshot of its source is ready.
    let (source, clone) = (query.get("source"), query.get("search"));
    if !source.is_empty() && !volumes.iter().any(|volume| volume.name == clone) {
        return html! { p.empty {
            "Waiting for the clone " (text(clone)) ". The snapshots of " (link("volume", source)) " show its progress or failure."
        } };
    }
    let selected = select(volumes, query);
    let pages = selected.len().div_ceil(PAGE_SIZE).max(1);
    let page = query.get("page").parse().unwrap_or(1).clamp(1, pages);
    let first = (page - 1) * PAGE_SIZE;
    let rows = selected.iter().skip(first).take(PAGE_SIZE).map(|volume| {
        [
            html! {
                @if can_select { input type="checkbox" form="selection" name=(SELECTION) value=(volume.name) aria-label={ "Select " (label(&volume.name, volume.claim.as_deref())) }; }
                (widgets::volume(&volume.name, volume.claim.as_deref()))
                @if volume.is_protected { " " span.chip { "protected" } }
            },
            widgets::badge(&volume.state),
            widgets::bytes(volume.size_bytes), widgets::bytes(volume.allocated_bytes),
            html! { (volume.in_sync) " of " (volume.replicas) },
            html! { @for node in &volume.attached { (link("node", node)) " " } },
            text(&volume.class),
            text(&volume.tenant),
            last_backup(volume),
            widgets::chips(&volume.schedules),
            widgets::age(&volume.created),
        ]
    });
    let sortable = |spec| {
        let mut column = Column::new(spec);
        let key = column.title().to_lowercase();
        let current = Some(query.get("sort"))
            .filter(|sort| !sort.is_empty())
            .unwrap_or("name");
        let (next, arrow) = match current.strip_suffix(&key) {
            Some("") => (format!("-{key}"), " ↑"),
            Some(_) => (key, " ↓"),
            None => (key, ""),
        };
        column.content = html! {
            @if can_select && spec == "Name" { input #select-all type="checkbox" aria-label="Select all"; }
            a href=(query.query_with(&[("sort", &next), ("page", "")])) { (column.title()) (arrow) }
        };
        column
    };
    let columns = [
        sortable("Name"),
        sortable("State"),
        sortable("~>Size"),
        sortable("~>Allocated"),
        Column::new("~>In sync"),
        Column::new("~Attached to"),
        sortable("~Class"),
        sortable("~Tenant"),
        sortable("~Last backup"),
        Column::new("~Schedules"),
        sortable("~Created"),
    ];
    let empty = if volumes.is_empty() {
        "No volumes yet. Create one here, with storctl, or with a PersistentVolumeClaim."
    } else {
        "No volume matches the search."
    };
    let to_page = |page: usize, label| html! { a.button href=(query.query_with(&[("page", &page.to_string())])) { (label) } };
    html! {
        (table_of(&columns, rows, empty))
        @if !selected.is_empty() { nav.pager aria-label="Pages" {
            span.muted { (first + 1) "–" (selected.len().min(first + PAGE_SIZE)) " of " (selected.len()) }
            @if page > 1 { (to_page(page - 1, "Previous")) }
            @if page < pages { (to_page(page + 1, "Next")) }
        } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volumes() -> Vec<Summary> {
        let volume = |index: u64| Summary {
            name: format!("v{index:05}"),
            state: if index % 1000 == 7 { "degraded" } else { "healthy" },
            size_bytes: (index % 100) << 20,
            allocated_bytes: 0,
            claim: None,
            in_sync: 2,
            replicas: 2,
            attached: Vec::new(),
            class: String::new(),
            tenant: String::new(),
            created: String::new(),
            nodes: vec![format!("s{}", index % 2)],
            search_text: format!("v{index:05} app=a{}", index % 10),
            work: None,
            last_backup: match index {
                0..10 => None,
                10..20 => Some(jiff::Timestamp::UNIX_EPOCH),
                20 => Some(jiff::Timestamp::MAX),
                _ => Some(jiff::Timestamp::now()),
            },
            schedules: Vec::new(),
            is_standby: index == 0,
            is_protected: false,
        };
        (0..10_000).map(volume).collect()
    }

    #[test]
    fn search_filters_and_sorting_combine() {
        let volumes = volumes();
        for (query, count, first) in [
            ("", 10_000, "v00000"),
            ("search=APP%3Da3+v001", 10, "v00103"),
            ("state=degraded&sort=-name", 10, "v09007"),
            ("no_backup_within=24h&sort=-last+backup", 20, "v00020"),
            ("sort=state", 10_000, "v00007"),
            ("node=s1&sort=-size&attached=no", 5000, "v09999"),
        ] {
            let selected = select(&volumes, &Params::parse(query.as_bytes()));
            assert_eq!(
                (selected.len(), selected[0].name.as_str()),
                (count, first),
                "{query}"
            );
        }
    }

    #[test]
    fn a_clone_is_awaited_until_it_exists() {
        let page = |query: &[u8]| results(&volumes(), &Params::parse(query), true).into_string();
        assert!(page(b"search=copy&source=v00001").contains("Waiting for the clone copy"));
        assert!(page(b"search=v00002&source=v00001").contains("1–1 of 1"));
    }

    #[test]
    fn a_page_past_the_end_is_the_last_page() {
        let page = results(&volumes(), &Params::parse(b"page=999"), true).into_string();
        assert_eq!(page.matches("/ui/volumes/").count(), PAGE_SIZE);
        assert!(page.contains("9951–10000 of 10000") && !page.contains("Next"));
    }
}
