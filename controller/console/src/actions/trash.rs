//! The actions on the trash. They name a volume by its ID, because several may have had its name.

use super::definition::{Action, DEFAULTS, Then};
use super::field::Kind::Text;
use super::field::optional;

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "volume-undelete",
        label: "Undelete",
        title: "Undelete {volume}",
        description: "The volume and its snapshots come back from the trash.",
        operation: "trash_undelete",
        names: &["{id}"],
        command: "volume undelete {id}",
        fields: &[optional("name", "New name", Text, "--as", "its former name")],
        page: "/ui/trash",
        then: Then::ShowClaim,
        ..DEFAULTS
    },
    Action {
        id: "volume-purge",
        label: "Purge",
        title: "Purge {volume}",
        description: "The volume and its snapshots are lost. This cannot be undone.",
        operation: "trash_purge",
        names: &["{id}"],
        command: "volume purge {id}",
        confirm: Some("{volume}"),
        page: "/ui/trash",
        ..DEFAULTS
    },
];
