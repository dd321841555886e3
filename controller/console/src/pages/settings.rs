//! The lists of classes, tenants, tokens, sessions, webhooks and controllers.

use axum::response::Response;
use maud::{Markup, html};
use stor_api::calls::Call;
use stor_api::objects::{Class, Controller, ControllerRole, Page, Tenant, Token, Webhook};
use stor_api::reads;
use stor_api::size;

use crate::actions::button;
use crate::session::Session;
use crate::volume_index::is_found;
use crate::widgets::{self, badge, chips, number, optional, text};

/// A page with one table of objects.
struct List<'a, T, const N: usize> {
    title: &'a str,
    read: Call<Page<T>>,
    /// The action of the button in the heading.
    create: &'a str,
    columns: [&'a str; N],
    empty: &'a str,
}

impl<T, const N: usize> List<'_, T, N> {
    async fn page(self, session: &Session, row: impl Fn(&T) -> [Markup; N]) -> Response {
        let content = session.api.list(self.read).await.map(|items: Vec<T>| {
            html! {
                (widgets::heading(self.title, button(session, self.create, &[])))
                section.card { (widgets::table(self.columns, items.iter().map(row), self.empty)) }
            }
        });
        session.page(self.title, content)
    }
}

pub(crate) async fn classes(session: Session) -> Response {
    let list = List {
        title: "Classes",
        read: reads::classes(),
        create: "class-create",
        columns: [
            "Name",
            ">Replicas",
            "~Pool",
            "~Tags",
            "~Spread over",
            "~Locality",
            "~Transport",
            "~I/O ceiling",
            "~Keeps deleted",
            ">Volumes",
            ">",
        ],
        empty: "No classes yet. A class saves the replica count and placement rules for new volumes.",
    };
    let row = |Class {
                   spec,
                   volumes,
                   ceiling,
                   ..
               }: &Class| {
        [
            text(&spec.name),
            number(spec.replicas),
            optional(spec.pool.as_ref()),
            chips(&spec.tags),
            optional(spec.spread.as_ref()),
            optional(spec.locality.map(|locality| locality.to_string()).as_ref()),
            optional(spec.transport.as_ref()),
            widgets::limits(ceiling),
            optional(
                spec.keep_deleted_seconds
                    .map(stor_input::duration::exact)
                    .as_ref(),
            ),
            html! { a href={ "/ui/volumes?class=" (spec.name) } { (volumes) } },
            html! { @for id in ["class-set", "class-ceiling", "class-delete"] { (button(&session, id, &[("class", &spec.name)])) } },
        ]
    };
    list.page(&session, row).await
}

/// The use of the quotas for size, volumes and snapshots.
pub(super) fn quotas(tenant: &Tenant) -> [Markup; 3] {
    let quota = |used: u64, limit: Option<u64>, format: fn(u64) -> String| {
        html! {
        @if let Some(limit) = limit { (widgets::usage(used, limit, &format!("{} of {}", format(used), format(limit)))) } @else { (format(used)) span.muted { ", no limit" } }
        }
    };
    [
        quota(tenant.bytes, tenant.quota_bytes, size::format),
        quota(tenant.volumes, tenant.quota_volumes, |count| count.to_string()),
        quota(tenant.snapshots, tenant.quota_snapshots, |count| {
            count.to_string()
        }),
    ]
}

pub(crate) async fn tenants(session: Session) -> Response {
    let list = List {
        title: "Tenants",
        read: reads::tenants(),
        create: "tenant-create",
        columns: [
            "Name",
            "Size",
            "Volumes",
            "Snapshots",
            "~I/O total",
            "~I/O ceiling",
            "~>Nodes",
            ">",
        ],
        empty: "No tenants yet. Give each Kubernetes cluster or team its own tenant, with quotas.",
    };
    let row = |tenant: &Tenant| {
        let [size, volumes, snapshots] = quotas(tenant);
        let params = [("tenant", tenant.name.as_str()), ("role", "tenant")];
        let buttons = html! {
            (button(&session, "tenant-set", &params))
            (widgets::menu(&html! { @for id in ["tenant-ceiling", "tenant-token", "tenant-delete"] { (button(&session, id, &params)) } }))
        };
        [
            html! { a href={ "/ui/volumes?tenant=" (tenant.name) } { (tenant.name) } },
            size,
            volumes,
            snapshots,
            widgets::limits(&tenant.total()),
            widgets::limits(&tenant.ceiling),
            number(tenant.nodes),
            buttons,
        ]
    };
    list.page(&session, row).await
}

pub(crate) async fn tokens(session: Session) -> Response {
    let list = List {
        title: "Tokens",
        read: reads::tokens(),
        create: "token-create",
        columns: ["Name", "Role", "Tenant", "~Creator", "~Created", "Expires", ">"],
        empty: "No tokens.",
    };
    let row = |token: &Token| {
        [
            text(&token.name),
            text(token.role.word()),
            optional(token.tenant.as_ref()),
            optional(token.creator.as_ref()),
            widgets::time(&token.created),
            token
                .expires_at
                .as_deref()
                .map_or_else(|| text("never"), widgets::time),
            button(&session, "token-delete", &[("token", &token.name)]),
        ]
    };
    list.page(&session, row).await
}

pub(crate) async fn sessions(session: Session) -> Response {
    let row = |one: &stor_api::objects::Session| {
        let params = [("session", one.id.as_str()), ("user", &one.user)];
        [
            text(one.label()),
            text(&one.role),
            optional(one.tenant.as_ref()),
            text(&one.kind),
            widgets::time(&one.created),
            widgets::time(&one.expires_at),
            html! { (button(&session, "session-delete", &params)) (button(&session, "session-delete-user", &params[1..])) },
        ]
    };
    let columns = ["User", "Role", "Tenant", "~Kind", "Started ↓", "~Expires", ">"];
    let search = session.query.get("search");
    let content =
        session
            .api
            .list(reads::sessions())
            .await
            .map(|mut all: Vec<stor_api::objects::Session>| {
                all.retain(|one| {
                    let fields = format!(
                        "{} {} {}",
                        one.label(),
                        one.role,
                        one.tenant.as_deref().unwrap_or_default()
                    );
                    is_found(&fields.to_lowercase(), search)
                });
                all.sort_by(|a, b| b.created.cmp(&a.created));
                html! {
                    (widgets::heading("Sessions", ""))
                    section.card {
                        (widgets::search(search, "Search by user, role or tenant"))
                        div #results { (widgets::table(columns, all.iter().map(row), "No sessions.")) }
                    }
                }
            });
    session.page("Sessions", content)
}

pub(crate) async fn webhooks(session: Session) -> Response {
    let list = List {
        title: "Webhooks",
        read: reads::webhooks(),
        create: "webhook-create",
        columns: [
            "Name",
            "Receiver",
            "~Format",
            "~Lowest severity",
            "Last delivery",
            ">",
        ],
        empty: "No webhooks yet. A webhook reports health checks that appear or clear.",
    };
    let row = |webhook: &Webhook| {
        [
            text(&webhook.name),
            text(&webhook.origin),
            text(widgets::word(&webhook.format)),
            text(widgets::word(&webhook.min_severity)),
            html! { @if let Some(last) = &webhook.last_delivery {
                (badge(&if last.delivered { "delivered" } else { "failed" })) " " (widgets::age(&last.time))
                p.muted { (text(&last.result)) }
            } @else { span.muted { "none since the leader's start" } } },
            html! { @for id in ["webhook-test", "webhook-delete"] { (button(&session, id, &[("webhook", &webhook.name)])) } },
        ]
    };
    list.page(&session, row).await
}

pub(crate) async fn controllers(session: Session) -> Response {
    let list = List {
        title: "Controllers",
        read: reads::controllers(),
        create: "",
        columns: [
            "Name",
            "Role",
            "State",
            "~API address",
            "~Peer address",
            ">Log entries behind",
            ">",
        ],
        empty: "No controllers.",
    };
    let row = |controller: &Controller| {
        let can_lead = controller.online && controller.role == ControllerRole::Follower;
        [
            // The script offers these links when its own controller fails.
            html! { a data-console[controller.online] href={ (widgets::controller_url(controller)) "/ui" } { (text(&controller.name)) } },
            badge(&controller.role),
            badge(&controller.state_name()),
            text(&controller.api_address),
            text(&controller.peer_address),
            html! { @if let Some(lag) = controller.lag { (lag) } },
            html! { @if can_lead { (button(&session, "controller-lead", &[("controller", &controller.name)])) } },
        ]
    };
    list.page(&session, row).await
}
