//! Mutations of the replication rules that this crate enforces. They prove that the tests detect a violation.

stor_replication::own_mutations! {
    FencedNodeForgotten "H7: a fenced node is forgotten while the previous engine can still execute its requests";
}
