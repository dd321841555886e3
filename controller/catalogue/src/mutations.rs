//! Deliberate defects of the rules of replication that this crate keeps, to show that its tests would notice.

stor_replication::own_defects! {
    GuestsOvertaken "H4: while guests wait for a volume somebody else gets it";
}
