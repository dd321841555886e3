//! Calls for mirrors. They return before the work is done, so poll the mirror's state. All can be repeated.

use super::{Call, Method};
use crate::objects::{
    Drill, DrillSpec, Mirror, MirrorGroup, MirrorGroupSpec, MirrorSpec, MirrorSwitch, MirrorsSwitched,
};

/// Creates a standby volume.
pub fn create_mirror(spec: &MirrorSpec) -> Call<Mirror> {
    Call::new(Method::POST, &["mirrors"]).body(spec).returning()
}

fn switch(verb: &str, request: &MirrorSwitch, force: bool) -> Call<MirrorsSwitched> {
    Call::new(Method::POST, &["failover", verb])
        .flag("force", force)
        .body(request)
        .returning()
}

/// Makes the final backups of detached primaries, which become standbys.
pub fn demote_mirrors(request: &MirrorSwitch) -> Call<MirrorsSwitched> {
    switch("demote", request, false)
}

/// Like [`demote_mirrors`], even if no other cluster is able to take over.
pub fn force_demote_mirrors(request: &MirrorSwitch) -> Call<MirrorsSwitched> {
    switch("demote", request, true)
}

/// Makes standbys the primaries. With `force`, they continue from their last complete snapshots, whose ages a dry
/// run reports.
pub fn promote_mirrors(request: &MirrorSwitch, force: bool) -> Call<MirrorsSwitched> {
    switch("promote", request, force)
}

/// Makes volumes follow another primary, and keeps their diverged data.
pub fn rejoin_mirrors(request: &MirrorSwitch) -> Call<MirrorsSwitched> {
    switch("rejoin", request, false)
}

/// Deletes a mirror and keeps its volume.
pub fn delete_mirror(name: &str) -> Call<()> {
    Call::new(Method::DELETE, &["mirrors", name])
}

/// Follows a group of another cluster. The leader creates the standbys of its present and later members.
pub fn create_mirror_group(spec: &MirrorGroupSpec) -> Call<MirrorGroup> {
    Call::new(Method::POST, &["mirror-groups"]).body(spec).returning()
}

/// Deletes a group and the mirrors of its members, and keeps their volumes.
pub fn delete_mirror_group(name: &str) -> Call<()> {
    Call::new(Method::DELETE, &["mirror-groups", name])
}

/// Clones the standbys of a group from one instant. Unlike the other calls, it fails if it is repeated.
pub fn drill(spec: &DrillSpec) -> Call<Drill> {
    Call::new(Method::POST, &["failover", "drill"])
        .body(spec)
        .returning()
}
