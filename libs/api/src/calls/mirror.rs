//! Calls for mirrors. They return before the work is done, so poll the mirror's state. All can be repeated.

use super::{Call, delete, post};
use crate::objects::{
    Drill, DrillSpec, Mirror, MirrorGroup, MirrorGroupSpec, MirrorSpec, MirrorSwitch, MirrorsSwitched,
};

fn switch(verb: &str, request: &MirrorSwitch, force: bool) -> Call<()> {
    post(&["failover", verb]).flag("force", force).body(request)
}

calls! {
    /// Creates a standby volume.
    create_mirror(spec: &MirrorSpec) -> Mirror = post(&["mirrors"]).body(spec);
    /// Makes the final backups of detached primaries, which become standbys.
    demote_mirrors(request: &MirrorSwitch) -> MirrorsSwitched = switch("demote", request, false);
    /// Like [`demote_mirrors`], even if no other cluster is able to take over.
    force_demote_mirrors(request: &MirrorSwitch) -> MirrorsSwitched = switch("demote", request, true);
    /// Makes standbys the primaries. With `force`, they continue from their last complete snapshots, whose ages a dry
    /// run reports.
    promote_mirrors(request: &MirrorSwitch, force: bool) -> MirrorsSwitched = switch("promote", request, force);
    /// Makes volumes follow another primary, and keeps their diverged data.
    rejoin_mirrors(request: &MirrorSwitch) -> MirrorsSwitched = switch("rejoin", request, false);
    /// Deletes a mirror and keeps its volume.
    delete_mirror(name: &str) = delete(&["mirrors", name]);
    /// Follows a group of another cluster. The leader creates the standbys of its present and later members.
    create_mirror_group(spec: &MirrorGroupSpec) -> MirrorGroup = post(&["mirror-groups"]).body(spec);
    /// Deletes a group and the mirrors of its members, and keeps their volumes.
    delete_mirror_group(name: &str) = delete(&["mirror-groups", name]);
    /// Clones the standbys of a group from one instant. Unlike the other calls, it fails if it is repeated.
    drill(spec: &DrillSpec) -> Drill = post(&["failover", "drill"]).body(spec);
}
