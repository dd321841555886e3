//! Deliberate defects of the rules of replication that this crate keeps, to show that its tests would notice.

stor_replication::own_defects! {
    CutOffForgotten "H7: who was cut off is forgotten while the engine before may still do what it asked for";
}
