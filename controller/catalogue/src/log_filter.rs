//! The selection of entries from the event log or the audit log.

/// Conditions that an entry must meet. An empty field matches every entry.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogFilter<'a> {
    /// A substring of the entry. The case of ASCII letters is ignored.
    pub text: &'a str,
    /// The earliest time, as the text of a [`crate::Time`].
    pub since: &'a str,
    /// The latest time.
    pub until: &'a str,
}
