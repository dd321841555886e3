//! Mutations: deliberate violations of the replication rules that this crate enforces. They show that the
//! tests detect such bugs.

stor_replication::own_mutations! {
    SecondariesOvertaken "H4: another node gets the volume while secondaries are waiting for promotion";
}
