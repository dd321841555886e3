//! Fuzz entry for the first bytes that anyone on a node can send to an NFS server.

use stor_transport::rpc::{Head, MAX_HEAD, call_from, parse};

pub(crate) fn head(input: &[u8]) {
    match parse(input) {
        Head::Incomplete => assert!(input.len() < MAX_HEAD, "a long input was not decided"),
        Head::Ping { length, reply } => assert!(length <= input.len() && reply.get(4..8) == input.get(4..8)),
        Head::Call(name) => assert_eq!(parse(&call_from(name)), Head::Call(name)),
        Head::Other => {}
    }
}
