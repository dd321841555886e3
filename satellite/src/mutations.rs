//! Deliberate defects of the rules of replication that this crate keeps, to show that its tests would notice.

stor_replication::own_defects! {
    AnswersForgotten "H5: what was done and not answered is done again";
    OldWordCounts "H5: a guest's word counts though a later one has come";
    DeviceOutlives "H6: a guest's device is kept when its attachment has ended";
}
