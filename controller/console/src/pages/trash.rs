//! The list of deleted volumes that can be brought back.

use axum::response::Response;
use maud::{Markup, html};
use stor_api::objects::Volume;
use stor_api::reads::{self, Filter};

use crate::actions::button;
use crate::session::Session;
use crate::widgets::{self, optional, text};

pub(crate) async fn page(session: Session) -> Response {
    let row = |volume: &Volume| {
        let deleted = volume.deleted.clone().unwrap_or_default();
        [
            html! { a href={ "/ui/volumes/" (volume.name) } { (widgets::known_as(&deleted.name, volume.claim().as_deref())) } },
            widgets::bytes(volume.size_bytes),
            widgets::bytes(volume.allocated_bytes()),
            optional(volume.tenant.as_ref()),
            widgets::age(&deleted.time),
            deleted
                .expires
                .as_deref()
                .map_or_else(|| text("not planned"), widgets::time),
            buttons(&session, volume),
        ]
    };
    let columns = [
        "Name",
        ">Size",
        "~>Allocated",
        "~Tenant",
        "Deleted",
        "Purged after",
        ">",
    ];
    let empty = "The trash is empty.";
    let content = session
        .api
        .list(reads::deleted_volumes(&Filter::default()))
        .await
        .map(|volumes: Vec<Volume>| {
            html! {
                (widgets::heading("Trash", ""))
                section.card { (widgets::table(columns, volumes.iter().map(row), empty)) }
            }
        });
    session.page("Trash", content)
}

/// The buttons of a volume in the trash.
pub(super) fn buttons(session: &Session, volume: &Volume) -> Markup {
    let name = volume
        .deleted
        .as_ref()
        .map_or(&volume.name, |deleted| &deleted.name);
    let params = [("volume", name.as_str()), ("id", &volume.id)];
    html! { @for id in ["volume-undelete", "volume-purge"] { (button(session, id, &params)) } }
}
