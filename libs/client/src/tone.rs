//! How much attention a state needs. `storctl` and the console colour it accordingly.

/// The meaning of a colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tone {
    /// No state.
    Plain,
    /// As it should be.
    Good,
    /// Needs attention.
    Warn,
    /// Does not work.
    Bad,
    /// Passes by itself, or says nothing about health.
    Faint,
}

impl Tone {
    /// The tone of a state's word. An unknown one is a warning.
    pub fn of(word: &str) -> Self {
        match word {
            "healthy" | "online" | "ready" | "in-sync" | "attached" | "leader" | "yes" | "free" | "done"
            | "serving" | "primary" | "standby" | "accepted" | "delivered" | "upgraded" | "drained" => {
                Self::Good
            }
            "failed" | "offline" | "suspended" | "error" | "lost" | "no" | "catalogue-behind"
            | "unavailable" | "conflict" | "refused" | "restore-incomplete" | "drain-blocked" => Self::Bad,
            "info" | "follower" | "new" | "creating" | "attaching" | "detaching" | "deleting" | "pending"
            | "running" | "queued" | "promoting" | "demoting" | "rejoining" | "cancelled" | "in-trash" => {
                Self::Faint
            }
            _ => Self::Warn,
        }
    }
}
